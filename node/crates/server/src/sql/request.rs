//! Parses a client's request: statements with their parameters, from JSON or plain text, within bounds.
//!
//! A body is a JSON array. Each item is a statement: `"SQL"`, or `["SQL", v1, …]`, or `["SQL", {"name": v}]`.
//! A value is a number as in SQL, a bool (0 or 1 in SQLite), a string, null, or an array of bytes, which is a
//! BLOB. No JSON tree is built, so parsing needs about as much memory as the body's strings, at any nesting depth.

use super::bindings::{Bindings, Param};
use crate::sql::splitter;
use encoding_rs::{Encoding, UTF_8};
use quire_node_engine::db::memory::budget::Reservation;
use rusqlite::types::Value;
use serde::de::{
    self, Deserialize, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Unexpected, Visitor,
};
use serde_json::value::RawValue;
use std::fmt;
use std::time::Duration;

/// Limit for the statements of one request.
pub(crate) const MAX_STATEMENTS: usize = 100_000;
/// Limit for the parameters of one statement: SQLite's own limit.
pub(crate) const MAX_PARAMETERS: usize = 32_766;

/// The endpoint of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// `/db/execute`: writes.
    Execute,
    /// `/db/query`: reads.
    Query,
    /// `/db/request`: both.
    Request,
}

/// SQL text with its parameters.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Statement {
    /// The SQL text.
    pub sql: String,
    /// The values to bind.
    pub params: Bindings,
}

/// The result format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Output {
    /// Indents the JSON.
    pub pretty: bool,
    /// Includes the time in seconds.
    pub timings: bool,
    /// Returns rows as objects.
    pub associative: bool,
    /// Returns BLOBs as arrays of bytes.
    pub blob_array: bool,
    /// Returns values as stored, whatever type their columns declare.
    pub exact: bool,
    /// Names each column that comes from a table as `table.column`.
    pub qualify_columns: bool,
    /// Includes the log index.
    pub raft_index: bool,
}

/// Statements with their options.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    /// The endpoint that received the request.
    pub kind: Kind,
    /// The statements, in order.
    pub statements: Vec<Statement>,
    /// Whether all statements run in one transaction.
    pub transaction: bool,
    /// The result format.
    pub output: Output,
    /// How long the statements may run.
    pub db_timeout: Option<Duration>,
    /// The request's part of the memory budget, for as long as it waits or runs.
    pub _memory: Reservation,
}

impl Request {
    /// A request without statements.
    pub(crate) fn empty(kind: Kind) -> Request {
        let (statements, output) = (Vec::new(), Output::default());
        Request {
            kind,
            statements,
            transaction: false,
            output,
            db_timeout: None,
            _memory: Reservation::default(),
        }
    }

    /// The request's approximate size in memory.
    pub(crate) fn size(&self) -> usize {
        let statement = |s: &Statement| size_of::<Statement>() + s.sql.len() + s.params.size();
        size_of::<Request>() + self.statements.iter().map(statement).sum::<usize>()
    }
}

/// The error for an invalid body. Each message begins like rqlite's.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum ParseError {
    /// The body is not valid JSON.
    #[error("invalid JSON body: {0}")]
    Json(String),
    /// The body doesn't have the expected form, or exceeds a limit.
    #[error("invalid request: {0}")]
    Invalid(String),
    /// The body has no statements.
    #[error("no statements")]
    Empty,
}

/// Reads the statements of a JSON body.
pub fn parse_json(body: &[u8]) -> Result<Vec<Statement>, ParseError> {
    let (encoding, bom_bytes) = Encoding::for_bom(body).unwrap_or((UTF_8, 0));
    if encoding != UTF_8 {
        return Err(ParseError::Invalid(format!("the body is {}; send UTF-8", encoding.name())));
    }
    let body = &body[bom_bytes..];
    if matches!(body.trim_ascii(), b"" | b"null") {
        return Err(ParseError::Empty);
    }
    let Statements(statements) = serde_json::from_slice(body).map_err(|error| match error.classify() {
        serde_json::error::Category::Data => ParseError::Invalid(error.to_string()),
        _ => ParseError::Json(error.to_string()),
    })?;
    if statements.is_empty() { Err(ParseError::Empty) } else { Ok(statements) }
}

/// Parses a plain-text body. With `split`, each statement gets its own result; otherwise the text counts as
/// one statement, and only the last result is returned.
pub(crate) fn parse_text(body: &[u8], split: bool) -> Result<Vec<Statement>, ParseError> {
    let sql = std::str::from_utf8(body)
        .map_err(|why| ParseError::Invalid(format!("the SQL is not UTF-8: {why}")))?;
    if sql.trim().is_empty() {
        return Err(ParseError::Empty);
    }
    check_sql(sql).map_err(|why| ParseError::Invalid(why.into()))?;
    // Counts semicolons first, which is quicker than counting statements.
    let is_short = sql.bytes().filter(|byte| *byte == b';').count() < MAX_STATEMENTS;
    if !is_short && splitter::split(sql).nth(MAX_STATEMENTS).is_some() {
        return Err(ParseError::Invalid(format!("more than {MAX_STATEMENTS} statements")));
    }
    let statement = |sql: &str| Statement { sql: sql.to_owned(), params: Bindings::default() };
    Ok(if split { splitter::split(sql).map(statement).collect() } else { vec![statement(sql)] })
}

fn check_sql(sql: &str) -> Result<(), &'static str> {
    // SQLite would ignore everything after a NUL.
    if sql.contains('\0') { Err("the SQL contains a NUL character") } else { Ok(()) }
}

struct Statements(Vec<Statement>);

impl<'de> Deserialize<'de> for Statements {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct StatementsVisitor;
        impl<'de> Visitor<'de> for StatementsVisitor {
            type Value = Statements;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an array of statements")
            }
            fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Statements, A::Error> {
                let mut all = Vec::new();
                while let Some(statement) = seq.next_element::<Statement>()? {
                    if all.len() == MAX_STATEMENTS {
                        return Err(de::Error::custom(format!("more than {MAX_STATEMENTS} statements")));
                    }
                    all.push(statement);
                }
                Ok(Statements(all))
            }
        }
        deserializer.deserialize_any(StatementsVisitor)
    }
}

impl<'de> Deserialize<'de> for Statement {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct StatementVisitor;
        impl<'de> Visitor<'de> for StatementVisitor {
            type Value = Statement;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a statement: \"SQL\" or [\"SQL\", values…]")
            }
            fn visit_str<E: de::Error>(self, sql: &str) -> Result<Statement, E> {
                self.visit_string(sql.to_owned())
            }
            fn visit_string<E: de::Error>(self, sql: String) -> Result<Statement, E> {
                check_sql(&sql).map_err(E::custom)?;
                Ok(Statement { sql, params: Bindings::default() })
            }
            fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Statement, A::Error> {
                let sql: String =
                    seq.next_element()?.ok_or_else(|| de::Error::custom("a statement without SQL"))?;
                check_sql(&sql).map_err(de::Error::custom)?;
                let mut params = Bindings::default();
                while seq.next_element_seed(Params { all: &mut params, name: None })?.is_some() {}
                params.shrink_to_fit();
                Ok(Statement { sql, params })
            }
        }
        deserializer.deserialize_any(StatementVisitor)
    }
}

/// An item after the SQL: a value, or an object of named values.
struct Params<'a> {
    all: &'a mut Bindings,
    /// The parameter's name, for a value in an object.
    name: Option<String>,
}

impl Params<'_> {
    fn push<E: de::Error>(self, value: Value) -> Result<(), E> {
        if self.all.count() == MAX_PARAMETERS {
            return Err(E::custom(format!("a statement with more than {MAX_PARAMETERS} parameters")));
        }
        self.all.push(Param { name: self.name.as_deref(), value: (&value).into() });
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for Params<'_> {
    type Value = ();
    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        let text = <&RawValue>::deserialize(deserializer)?.get();
        if text.starts_with('{') {
            return strip_position(serde_json::Deserializer::from_str(text).deserialize_map(self));
        }
        self.push(value(text)?)
    }
}

impl<'de> Visitor<'de> for Params<'_> {
    type Value = ();
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.name {
            None => "a value, an array of bytes, or an object of named values",
            Some(_) => "a value or an array of bytes",
        })
    }
    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        if self.name.is_some() {
            return Err(de::Error::invalid_type(Unexpected::Map, &self));
        }
        while let Some(name) = map.next_key()? {
            map.next_value_seed(Params { all: self.all, name: Some(name) })?;
        }
        Ok(())
    }
}

/// The value that a JSON text stands for.
fn value<E: de::Error>(text: &str) -> Result<Value, E> {
    Ok(match text.as_bytes().first() {
        Some(b'n') => Value::Null,
        Some(b't') => Value::Integer(1),
        Some(b'f') => Value::Integer(0),
        Some(b'"') => Value::Text(strip_position(serde_json::from_str(text))?),
        Some(b'[') => Value::Blob(strip_position(serde_json::from_str(text))?),
        _ => number(text).ok_or_else(|| E::custom(format!("{text} is not a number")))?,
    })
}

/// Numbers follow SQL: an integer that is too large for SQLite is a REAL, and a REAL that is too large is
/// infinite. JSON parsers would refuse `9e999`, and read `-0` as a REAL.
fn number(text: &str) -> Option<Value> {
    text.parse().map(Value::Integer).or_else(|_| text.parse().map(Value::Real)).ok()
}

/// Removes the position from an error within a value, as the value's position in the body is added later.
fn strip_position<T, E: de::Error>(result: Result<T, serde_json::Error>) -> Result<T, E> {
    result.map_err(|error| {
        let text = error.to_string();
        E::custom(text.rsplit_once(" at line ").map_or(text.as_str(), |(what, _)| what))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use rusqlite::types::ValueRef;

    fn one(body: &str) -> Statement {
        let mut all = parse_json(body.as_bytes()).unwrap();
        assert_eq!(all.len(), 1, "{body}");
        all.remove(0)
    }

    fn owned(params: &Bindings) -> Vec<Value> {
        let owned = |param: Param<'_>| match param.value {
            ValueRef::Null => Value::Null,
            ValueRef::Integer(n) => Value::Integer(n),
            ValueRef::Real(n) => Value::Real(n),
            ValueRef::Text(text) => Value::Text(String::from_utf8(text.to_vec()).unwrap()),
            ValueRef::Blob(bytes) => Value::Blob(bytes.to_vec()),
        };
        params.iter().map(owned).collect()
    }

    fn values(body: &str) -> Vec<Value> {
        owned(&one(body).params)
    }

    #[test]
    fn statements() {
        assert_eq!(one(r#"["SELECT 1"]"#), Statement { sql: "SELECT 1".into(), params: Bindings::default() });
        assert_eq!(one(r#"[["SELECT 1"]]"#).sql, "SELECT 1");
        let both = parse_json(br#" ["A", ["B", 1], "C"] "#).unwrap();
        assert_eq!(both.iter().map(|s| s.sql.as_str()).collect::<Vec<_>>(), ["A", "B", "C"]);
        assert_eq!(both[1].params.count(), 1);
    }

    /// A number with 17 digits must not be parsed as an adjacent floating-point value.
    #[test]
    fn numbers_are_read_to_the_last_digit() {
        for number in [1.596_291_052_516_957_6e41, 1.795_198_493_216_395, f64::MIN_POSITIVE, f64::MAX, 0.1] {
            assert_eq!(values(&format!(r#"[["x", {number:e}]]"#)), [Value::Real(number)], "{number:e}");
        }
    }

    /// `9e999` can appear in results, so it is valid as a parameter too. `-0` is an INTEGER.
    #[test]
    fn numbers_are_those_of_sql() {
        for (text, value) in [
            ("9e999", Value::Real(f64::INFINITY)),
            ("-1E400", Value::Real(f64::NEG_INFINITY)),
            ("1e-400", Value::Real(0.0)),
            ("5e-324", Value::Real(5e-324)),
            ("-0", Value::Integer(0)),
            ("1.0", Value::Real(1.0)),
            ("1e2", Value::Real(100.0)),
            ("18446744073709551616", Value::Real(18_446_744_073_709_551_616.0)),
            ("-9223372036854775809", Value::Real(-9_223_372_036_854_775_808.0)),
        ] {
            let one = values(&format!(r#"[["x", {text}]]"#));
            assert_eq!(one, values(&format!(r#"[["x", {{"a": {text} }}]]"#)));
            assert_eq!(one, [value], "{text}");
        }
        let Value::Real(zero) = values(r#"[["x", -0.0]]"#)[0] else { panic!("-0.0 is a REAL") };
        assert!(zero.is_sign_negative());
        for bad in ["01", "+1", ".5", "1.", "NaN", "Infinity", "0x10", "1_000", "--1", "1e"] {
            assert!(parse_json(format!(r#"[["x", {bad}]]"#).as_bytes()).is_err(), "{bad}");
        }
    }

    #[test]
    fn errors_name_the_position_in_the_body() {
        for (bad, why) in [
            ("[\n[\"x\", 1, [7, 256]]]", "invalid value: integer `256`, expected u8 at line 2"),
            (r#"[["x", {"a": {}}]]"#, "expected a value or an array of bytes"),
            (r#"[["x", "\ud800"]]"#, "at line 1"),
        ] {
            let error = parse_json(bad.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(why), "{bad}: {error}");
            assert_eq!(error.matches("at line").count(), 1, "{error}");
        }
    }

    #[test]
    fn parameters() {
        assert_eq!(
            values(r#"[["x", 1, -1, 1.5, true, false, null, "a\u00e9", [1,2,255], []]]"#),
            [
                Value::Integer(1),
                Value::Integer(-1),
                Value::Real(1.5),
                Value::Integer(1),
                Value::Integer(0),
                Value::Null,
                Value::Text("aé".into()),
                Value::Blob(vec![1, 2, 255]),
                Value::Blob(vec![]),
            ]
        );
        assert_eq!(
            values("[[\"x\", 9223372036854775807, -9223372036854775808, 9223372036854775808]]"),
            [
                Value::Integer(i64::MAX),
                Value::Integer(i64::MIN),
                Value::Real(9_223_372_036_854_775_808_u64 as f64)
            ]
        );
        let named = one(r#"[["x", {"a": 1, "b": [7]}]]"#);
        let param = |name, value| Param { name: Some(name), value };
        assert!(named.params.iter().eq([param("a", ValueRef::Integer(1)), param("b", ValueRef::Blob(&[7]))]));
    }

    #[test]
    fn strings_that_read_as_blobs() {
        let read = |text: &str| {
            let mut params = one(&serde_json::json!([["x", -1, {"a": text}]]).to_string()).params;
            params.convert_blob_literals();
            assert!(params.iter().map(|param| param.name).eq([None, Some("a")]));
            owned(&params).remove(1)
        };
        for (text, bytes) in [("x'6869'", &b"hi"[..]), (" X'fF00'\n", b"\xff\0"), ("x''", b"")] {
            assert_eq!(read(text), Value::Blob(bytes.to_vec()), "{text:?}");
        }
        for text in
            ["", "x", "x'", "'6869'", "x'686'", "x'+1'", "x'6g'", "x'é'", "x'68'69'", "x'68", "ax'68'"]
        {
            assert_eq!(read(text), Value::Text(text.to_owned()), "{text:?}");
        }
    }

    #[test]
    fn invalid_json_is_rejected() {
        for bad in ["[", "[\"x\"", "nonsense", "[\"x\"] trailing", "[\"a\" \"b\"]", "[[\"x\", 1e]]", "\u{0}"]
        {
            assert!(matches!(parse_json(bad.as_bytes()), Err(ParseError::Json(_))), "{bad:?}");
        }
        assert!(matches!(parse_json(b"[\"\xff\"]"), Err(ParseError::Json(_))));
    }

    #[test]
    fn malformed_requests_are_rejected() {
        let bytes = [
            r#"{"a":1}"#,
            "1",
            "\"x\"",
            "[1]",
            "[null]",
            "[[]]",
            "[[1]]",
            r#"[["x",[256]]]"#,
            r#"[["x",[-1]]]"#,
            r#"[["x",["a"]]]"#,
            r#"[["x",[[1]]]]"#,
            r#"[["x",{"a":{}}]]"#,
            r#"["a\u0000b"]"#,
        ];
        for bad in bytes {
            let error = parse_json(bad.as_bytes()).unwrap_err();
            assert!(matches!(error, ParseError::Invalid(_)), "{bad}: {error:?}");
        }
        for empty in ["", "  ", "[]", "[ ]", "null"] {
            assert_eq!(parse_json(empty.as_bytes()), Err(ParseError::Empty), "{empty:?}");
        }
    }

    #[test]
    fn deep_nesting_and_many_parameters() {
        let deep = "[".repeat(200_000);
        assert!(parse_json(deep.as_bytes()).is_err());
        let deep = format!("[[\"x\",{}1", "[".repeat(100_000));
        assert!(parse_json(deep.as_bytes()).is_err());
        let many = |n: usize| format!("[[\"x\"{}]]", ",1".repeat(n));
        assert_eq!(values(&many(10_000)).len(), 10_000);
        assert!(parse_json(many(MAX_PARAMETERS + 1).as_bytes()).is_err());
        let statements = format!("[\"x\"{}]", ",\"x\"".repeat(MAX_STATEMENTS));
        assert!(parse_json(statements.as_bytes()).is_err());
    }

    #[test]
    fn parameters_take_no_more_memory_than_their_json() {
        let body = format!("[[\"x\"{}]]", r#",1,-1,1.5,null,"a",[]"#.repeat(5000));
        assert!(one(&body).params.size() <= body.len());
    }

    #[test]
    fn a_body_may_begin_with_a_byte_order_mark() {
        let marked = parse_json("\u{feff}[\"SELECT '\u{feff}'\"]".as_bytes()).unwrap();
        assert_eq!(marked[0].sql, "SELECT '\u{feff}'");
        let why = parse_json(b"\xff\xfe[\0]\0").unwrap_err().to_string();
        assert!(why.contains("UTF-16"), "{why}");
    }

    #[test]
    fn plain_text() {
        assert_eq!(parse_text(b" SELECT 1 ", false).unwrap()[0].sql, " SELECT 1 ");
        for split in [false, true] {
            assert_eq!(parse_text(b" \n", split), Err(ParseError::Empty));
            assert!(matches!(parse_text(b"SELECT '\xff'", split), Err(ParseError::Invalid(_))));
            assert!(matches!(parse_text(b"SELECT 1\0", split), Err(ParseError::Invalid(_))));
        }
        let all = parse_text(b"INSERT INTO t VALUES('a;\nb');\nSELECT 1", true).unwrap();
        let sql: Vec<_> = all.iter().map(|statement| statement.sql.as_str()).collect();
        assert_eq!(sql, ["INSERT INTO t VALUES('a;\nb');", "SELECT 1"]);
        for split in [false, true] {
            assert!(parse_text("SELECT 1;".repeat(MAX_STATEMENTS).as_bytes(), split).is_ok());
            assert!(parse_text("SELECT 1;".repeat(MAX_STATEMENTS + 1).as_bytes(), split).is_err());
            assert!(parse_text(format!("SELECT '{}'", ";".repeat(MAX_STATEMENTS)).as_bytes(), split).is_ok());
        }
    }
}
