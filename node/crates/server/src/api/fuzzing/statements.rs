//! Bodies of HTTP requests for SQL. Even first byte: JSON; odd: plain text.
//!
//! The parser is compared with `serde_json`'s own tree: it accepts exactly the JSON of the documented form, and yields the
//! same statements and values. Limits hold, no SQL contains a NUL, and memory use is proportional to the body
//! (`-malloc_limit_mb`).

use crate::sql::bindings::{Bindings, Param};
use crate::sql::request::{
    Kind, MAX_PARAMETERS, MAX_STATEMENTS, ParseError, Request, Statement, parse_json, parse_text,
};
use rusqlite::types::{Value, ValueRef};
use serde_json::Value as Json;

/// Checks one input.
pub fn run(data: &[u8]) {
    let Some((&mode, body)) = data.split_first() else { return };
    if mode % 2 == 1 {
        return text(body);
    }
    let tree = serde_json::from_slice::<Json>(body);
    let statements = match parse_json(body) {
        Ok(statements) => statements,
        Err(error) => {
            // Both parsers reject deep nesting. Any other valid JSON may be rejected only for its form.
            if let Ok(tree) = &tree {
                assert!(!matches!(error, ParseError::Json(_)), "{error} though it is JSON");
                assert!(form(tree).is_none(), "{error} though it is of the form");
            }
            return;
        }
    };
    // A JSON tree keeps only one of two members with the same name, so skip the comparison for such input.
    if let Ok(tree) = &tree
        && !statements.iter().any(|s| has_duplicates(&s.params))
    {
        let mut expected = form(tree).expect("an accepted body has the documented form");
        let mut found = statements.clone();
        [&mut expected, &mut found].into_iter().for_each(|list| list.iter_mut().for_each(sort));
        assert_eq!(found, expected);
    }
    assert!(!statements.is_empty() && statements.len() <= MAX_STATEMENTS);
    for statement in &statements {
        assert!(!statement.sql.contains('\0') && statement.params.count() <= MAX_PARAMETERS);
    }
    let request = Request { statements, ..Request::empty(Kind::Request) };
    assert!(request.size() <= 4096 + 128 * body.len(), "{} for {} bytes", request.size(), body.len());
}

fn text(body: &[u8]) {
    let is_empty = std::str::from_utf8(body).is_ok_and(|text| text.trim().is_empty());
    for split in [false, true] {
        match parse_text(body, split) {
            Ok(statements) => {
                assert!(split || statements.len() == 1 && statements[0].sql.as_bytes() == body);
                // Splitting drops nothing but white space.
                let text = std::str::from_utf8(body).unwrap();
                let is_not_space = |c: &char| !c.is_whitespace();
                let parts = statements.iter().flat_map(|statement| statement.sql.chars());
                assert!(parts.filter(is_not_space).eq(text.chars().filter(is_not_space)));
                assert!(!body.contains(&0));
            }
            Err(ParseError::Empty) => assert!(is_empty),
            Err(_) => {
                let many = body.iter().filter(|byte| **byte == b';').count() >= MAX_STATEMENTS;
                assert!(many || body.contains(&0) || std::str::from_utf8(body).is_err());
            }
        }
    }
}

fn has_duplicates(params: &Bindings) -> bool {
    let mut names: Vec<_> = params.iter().filter_map(|param| param.name).collect();
    names.sort();
    names.windows(2).any(|two| two[0] == two[1])
}

/// Normalizes what a JSON tree doesn't preserve: the order of names, and whether `-0` is a REAL.
fn sort(statement: &mut Statement) {
    let unsorted = std::mem::take(&mut statement.params);
    let mut params: Vec<_> = unsorted.iter().collect();
    params.sort_by_key(|param| param.name);
    for param in params {
        let value = if param.value == ValueRef::Real(0.0) { ValueRef::Integer(0) } else { param.value };
        statement.params.push(Param { value, ..param });
    }
}

/// The statements of a tree, if it has the documented form.
fn form(tree: &Json) -> Option<Vec<Statement>> {
    let items = tree.as_array().filter(|items| !items.is_empty() && items.len() <= MAX_STATEMENTS)?;
    items.iter().map(statement).collect()
}

fn statement(item: &Json) -> Option<Statement> {
    let (sql, rest) = match item {
        Json::String(sql) => (sql, &[][..]),
        Json::Array(items) => match items.split_first()? {
            (Json::String(sql), rest) => (sql, rest),
            _ => return None,
        },
        _ => return None,
    };
    if sql.contains('\0') {
        return None;
    }
    let mut params = Bindings::default();
    for item in rest {
        match item {
            Json::Object(named) => {
                for (name, item) in named {
                    params.push(Param { name: Some(name), value: (&value(item)?).into() });
                }
            }
            item => params.push(Param { name: None, value: (&value(item)?).into() }),
        }
    }
    (params.count() <= MAX_PARAMETERS).then(|| Statement { sql: sql.clone(), params })
}

fn value(item: &Json) -> Option<Value> {
    Some(match item {
        Json::Null => Value::Null,
        Json::Bool(it) => Value::Integer((*it).into()),
        Json::Number(n) => match (n.as_i64(), n.as_f64()) {
            (Some(n), _) => Value::Integer(n),
            (None, Some(n)) => Value::Real(n),
            (None, None) => return None,
        },
        Json::String(text) => Value::Text(text.clone()),
        Json::Array(bytes) => {
            let byte = |item: &Json| item.as_u64().and_then(|n| u8::try_from(n).ok());
            Value::Blob(bytes.iter().map(byte).collect::<Option<_>>()?)
        }
        Json::Object(_) => return None,
    })
}
