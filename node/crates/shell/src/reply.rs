//! Parses the response to one statement as a stream. It passes each row on at once, so that a result of any
//! size takes the memory of one row. The shape is that of rqlite: `{"results":[{"columns":…,"values":…}]}`.

use super::cell::Cell;
use serde::de::{DeserializeSeed, Error as _, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;
use std::fmt;
use std::io::{self, Read};
use std::rc::Rc;

/// Maximum size of a row in JSON, where each byte of a BLOB takes up to four characters.
const MAX_ROW_BYTES: u64 = 2 << 30;

/// Receives the rows of a result.
pub(super) trait Rows {
    /// Called before the rows, unless the statement has no columns.
    fn columns(&mut self, _names: Vec<String>) -> io::Result<()> {
        Ok(())
    }
    fn row(&mut self, row: Vec<Cell>) -> io::Result<()>;
}

/// The fields of the response other than its rows.
#[derive(Debug, Default, PartialEq)]
pub(super) struct ReplySummary {
    pub(super) last_insert_id: i64,
    pub(super) rows_affected: u64,
    /// Number of rows that were passed on.
    pub(super) rows: u64,
    /// Seconds that the server took.
    pub(super) time: Option<f64>,
    /// Error of the statement or the request.
    pub(super) error: Option<String>,
    /// The code of the statement's error.
    pub(super) code: Option<String>,
}

/// Error while reading a response.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReplyError {
    /// The receiver of the rows failed.
    #[error("{0}")]
    Sink(io::Error),
    #[error("the response is truncated or malformed: {0}")]
    Malformed(serde_json::Error),
}

pub(super) fn read(response: impl Read, rows: &mut dyn Rows) -> Result<ReplySummary, ReplyError> {
    let remaining = Rc::new(std::cell::Cell::new(MAX_ROW_BYTES));
    let input = io::BufReader::with_capacity(
        64 << 10,
        RowLimitReader { input: response, remaining: remaining.clone() },
    );
    let mut state = State { rows, remaining, summary: ReplySummary::default(), sink_error: None, columns: 0 };
    let mut json = serde_json::Deserializer::from_reader(input);
    let read = Document(&mut state).deserialize(&mut json);
    if let Some(sink_error) = state.sink_error {
        return Err(ReplyError::Sink(sink_error));
    }
    read.map_err(ReplyError::Malformed)?;
    Ok(state.summary)
}

struct State<'a> {
    rows: &'a mut dyn Rows,
    remaining: Rc<std::cell::Cell<u64>>,
    summary: ReplySummary,
    sink_error: Option<io::Error>,
    columns: usize,
}

impl State<'_> {
    fn finish_item<E: serde::de::Error>(&mut self, result: io::Result<()>) -> Result<(), E> {
        self.remaining.set(MAX_ROW_BYTES);
        result.map_err(|error| {
            self.sink_error = Some(error);
            E::custom("the output is closed")
        })
    }
}

/// A reader that fails once a row exceeds `MAX_ROW_BYTES`.
struct RowLimitReader<R> {
    input: R,
    remaining: Rc<std::cell::Cell<u64>>,
}

impl<R: Read> Read for RowLimitReader<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let n = self.input.read(out)?;
        let remaining = self.remaining.get().checked_sub(n as u64);
        self.remaining.set(
            remaining.ok_or_else(|| {
                io::Error::other(format!("a row has more than {} MiB", MAX_ROW_BYTES >> 20))
            })?,
        );
        Ok(n)
    }
}

macro_rules! seed {
    ($name:ident, $expecting:literal, $($visit:tt)*) => {
        struct $name<'s, 'a>(&'s mut State<'a>);

        impl<'de> DeserializeSeed<'de> for $name<'_, '_> {
            type Value = ();

            fn deserialize<D: serde::Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
                json.deserialize_any(self)
            }
        }

        impl<'de> Visitor<'de> for $name<'_, '_> {
            type Value = ();

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str($expecting)
            }

            fn visit_unit<E: serde::de::Error>(self) -> Result<(), E> {
                Ok(())
            }

            $($visit)*
        }
    };
}

seed! { Document, "a response",
    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some(key) = map.next_key::<String>()? {
            match key.as_str() {
                "results" => map.next_value_seed(Results(self.0))?,
                // The request's own error overrides the statement's.
                "error" => (self.0.summary.error, self.0.summary.code) = (map.next_value()?, None),
                _ => drop(map.next_value::<IgnoredAny>()?),
            }
        }
        Ok(())
    }
}

seed! { Results, "a list of results",
    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        while list.next_element_seed(StatementResult(self.0))?.is_some() {}
        Ok(())
    }
}

seed! { StatementResult, "a result",
    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let state = self.0;
        while let Some(key) = map.next_key::<String>()? {
            match key.as_str() {
                "columns" => {
                    let Some(names) = map.next_value::<Option<Vec<String>>>()? else { continue };
                    state.columns = names.len();
                    let sink_result = state.rows.columns(names);
                    state.finish_item::<A::Error>(sink_result)?;
                }
                "values" => map.next_value_seed(Values(state))?,
                "last_insert_id" => state.summary.last_insert_id = map.next_value()?,
                "rows_affected" => state.summary.rows_affected = map.next_value()?,
                "time" => state.summary.time = Some(map.next_value()?),
                "error" => state.summary.error = map.next_value()?,
                "code" => state.summary.code = map.next_value()?,
                _ => drop(map.next_value::<IgnoredAny>()?),
            }
        }
        Ok(())
    }
}

seed! { Values, "rows",
    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        while let Some(row) = list.next_element::<Vec<Box<RawValue>>>()? {
            if row.len() != self.0.columns {
                return Err(A::Error::custom("a row's length differs from the number of columns"));
            }
            let cells = row.iter().map(|value| Cell::parse(value.get())).collect();
            let sink_result = self.0.rows.row(cells);
            self.0.finish_item::<A::Error>(sink_result)?;
            self.0.summary.rows += 1;
        }
        Ok(())
    }
}

/// Collects the rows of the shell's own queries.
#[derive(Debug, Default)]
pub(super) struct CollectedRows(pub(super) Vec<Vec<Cell>>);

/// Maximum number of rows of the shell's own queries.
pub(super) const MAX_COLLECTED_ROWS: usize = 100_000;

impl Rows for CollectedRows {
    fn row(&mut self, row: Vec<Cell>) -> io::Result<()> {
        if self.0.len() == MAX_COLLECTED_ROWS {
            return Err(io::Error::other(format!("the result has more than {MAX_COLLECTED_ROWS} rows")));
        }
        self.0.push(row);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_and_summary_are_parsed() {
        let mut collected = CollectedRows::default();
        let response = r#"{"results":[{"columns":["a","b"],"types":["","blob"],"values":[[1,[0]],[9e999,null]],
            "time":0.5}],"time":1}"#;
        let summary = read(response.as_bytes(), &mut collected).unwrap();
        assert_eq!(summary, ReplySummary { rows: 2, time: Some(0.5), ..ReplySummary::default() });
        let number = |text: &str| Cell::Number(text.into());
        assert_eq!(collected.0, [[number("1"), Cell::Blob(vec![0])], [number("9e999"), Cell::Null]]);
        let mut collected = CollectedRows::default();
        let response = r#"{"results":[{"last_insert_id":-3,"rows_affected":1,"rows":null}],"raft_index":9}"#;
        let summary = read(response.as_bytes(), &mut collected).unwrap();
        assert_eq!(summary, ReplySummary { last_insert_id: -3, rows_affected: 1, ..ReplySummary::default() });
        for (response, error) in [
            (r#"{"results":[{"error":"no such table: t"}]}"#, "no such table: t"),
            (r#"{"results":[],"error":"stale read"}"#, "stale read"),
            (r#"{"results":[{"columns":["a"],"types":[""],"values":[[1]],"error":"cut"}]}"#, "cut"),
        ] {
            assert_eq!(read(response.as_bytes(), &mut collected).unwrap().error.as_deref(), Some(error));
        }
    }

    #[test]
    fn a_malformed_response_is_an_error() {
        for bad in [
            "",
            "x",
            "[]",
            r#"{"results":[{"values":[[1]]}]}"#,
            r#"{"results":[{"columns":["a"],"values":[[1,2]]}]}"#,
            r#"{"results":[{"columns":["a"],"values":[[1],"#,
            r#"{"results":[{"rows_affected":"x"}]}"#,
        ] {
            assert!(
                matches!(read(bad.as_bytes(), &mut CollectedRows::default()), Err(ReplyError::Malformed(_))),
                "{bad}"
            );
        }
    }

    #[test]
    fn a_closed_output_stops_parsing() {
        struct Closed;
        impl Rows for Closed {
            fn columns(&mut self, _: Vec<String>) -> io::Result<()> {
                Err(io::ErrorKind::BrokenPipe.into())
            }
            fn row(&mut self, _: Vec<Cell>) -> io::Result<()> {
                unreachable!()
            }
        }
        let response = r#"{"results":[{"columns":["a"],"values":[[1]]}]}"#;
        let read = read(response.as_bytes(), &mut Closed);
        assert!(matches!(read, Err(ReplyError::Sink(error)) if error.kind() == io::ErrorKind::BrokenPipe));
    }
}
