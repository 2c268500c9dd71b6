//! Encodes the parameters of a request's URL.

/// The `tables` query parameter; empty if `names` is empty.
pub fn tables(names: &[String]) -> String {
    if names.is_empty() {
        return String::new();
    }
    format!("&tables={}", escape(&quire_node_util::list::join(names)))
}

/// Escapes a value for the query of a URL.
pub fn escape(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect()
}
