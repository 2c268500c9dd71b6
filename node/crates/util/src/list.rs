//! Comma-separated lists of names, such as `tables=a,b`. A name with a comma is quoted as in SQL: `"a,b"`.

/// Joins names so that [`split`] returns them.
pub fn join(names: &[String]) -> String {
    let item = |name: &String| match name.contains(',') || name.starts_with('"') {
        true => format!("\"{}\"", name.replace('"', "\"\"")),
        false => name.clone(),
    };
    names.iter().map(item).collect::<Vec<_>>().join(",")
}

/// Splits a list. Quotes that don't enclose an entire item are part of its name.
pub fn split(mut list: &str) -> Vec<String> {
    let mut names = Vec::new();
    loop {
        let plain = || list.split_at(list.find(',').unwrap_or(list.len()));
        let (name, rest) = quoted_item(list).unwrap_or_else(|| (plain().0.to_owned(), plain().1));
        names.push(name);
        match rest.strip_prefix(',') {
            Some(rest) => list = rest,
            None => return names,
        }
    }
}

/// The name in the quotes at the beginning of a list, and the text after them.
fn quoted_item(list: &str) -> Option<(String, &str)> {
    let (mut name, mut rest) = (String::new(), list);
    while let Some((part, after)) = rest.strip_prefix('"')?.split_once('"') {
        name.push_str(part);
        if after.is_empty() || after.starts_with(',') {
            return Some((name, after));
        }
        name.push('"');
        rest = after;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_survive_a_list() {
        assert_eq!(split(r#"a,"b,c",d"e,"f"g,"h"#), ["a", "b,c", "d\"e", "\"f\"g", "\"h"]);
        let names = ["a,b", "\"", "\",\"", "", "a\"", "\"a\"", ","].map(String::from);
        assert_eq!(split(&join(&names)), names);
    }
}
