//! The URLs by which users name an archive.

use url::Url;

/// Help text that lists the accepted forms of an archive's URL.
pub const URL_HELP: &str =
    "give /DIR, file:///DIR, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX";

/// Normalizes an archive's location to a URL. The location is a URL, or a path that begins with `/` or `.`.
pub fn archive_url(text: &str) -> String {
    let path = text.starts_with(['/', '.']).then(|| std::path::absolute(text).ok()).flatten();
    path.and_then(|path| Url::from_file_path(path).ok())
        .map_or_else(|| without_credentials(text), String::from)
}

/// Removes the password and the query from a URL. No store reads them, and the URL is shown in status and logs.
pub fn without_credentials(text: &str) -> String {
    let Some((scheme, rest)) = text.split_once("://") else { return text.to_owned() };
    match Url::parse(text) {
        Ok(url) if url.password().is_none() && url.query().is_none() => text.to_owned(),
        Ok(mut url) => {
            let _ = url.set_password(None);
            url.set_query(None);
            url.into()
        }
        // A slash in the password makes the URL invalid. Hide the credentials, but keep the URL invalid.
        Err(_) => rest
            .rsplit_once('@')
            .map_or_else(|| text.to_owned(), |(_, host)| format!("{scheme}://…:…/@{host}")),
    }
}

/// Explains why a text isn't a valid archive URL.
pub fn url_problem(error: url::ParseError) -> String {
    match error {
        url::ParseError::RelativeUrlWithoutBase => format!("a directory must begin with / or ./; {URL_HELP}"),
        error => format!("{error}; {URL_HELP}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_names_a_directory() {
        assert_eq!(archive_url("/var/my archive"), "file:///var/my%20archive");
        assert!(archive_url("./a").starts_with("file:///"));
        for unchanged in ["s3://bucket/prefix", "bucket/prefix"] {
            assert_eq!(archive_url(unchanged), unchanged);
        }
    }
}
