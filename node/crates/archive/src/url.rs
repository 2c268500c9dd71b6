//! The URLs by which users name an archive.

use std::path::PathBuf;
use url::Url;

/// Help text that lists the accepted forms of an archive's URL.
pub const URL_HELP: &str = "give /DIR, file:///DIR, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX, after age+ to encrypt";

/// The prefix of an encrypted archive's URL. The URL demands encryption, so that a missing key can't cause plain uploads.
const ENCRYPTED_PREFIX: &str = "age+";

/// Whether this is the URL of an encrypted archive.
pub fn is_encrypted(url: &str) -> bool {
    url.starts_with(ENCRYPTED_PREFIX)
}

/// The URL of the store or directory that holds an archive.
pub fn store_url(url: &str) -> &str {
    url.strip_prefix(ENCRYPTED_PREFIX).unwrap_or(url)
}

/// The directory that holds an archive; `None` for an object store.
pub fn directory_of(location: &str) -> Option<PathBuf> {
    let url = Url::parse(store_url(&archive_url(location))).ok()?;
    (url.scheme() == "file").then(|| url.to_file_path().ok())?
}

/// Normalizes an archive's location to a URL. The location is a URL, or a path that begins with `/` or `.`. Either may
/// follow `age+`.
pub fn archive_url(location: &str) -> String {
    let text = store_url(location);
    let path = text.starts_with(['/', '.']).then(|| std::path::absolute(text).ok()).flatten();
    let url = path.and_then(|path| Url::from_file_path(path).ok());
    let prefix = if is_encrypted(location) { ENCRYPTED_PREFIX } else { "" };
    format!("{prefix}{}", url.map_or_else(|| without_credentials(text), String::from))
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

    #[test]
    fn the_prefix_for_encryption_works_with_every_location() {
        for location in ["/var/my archive", "./a", "file:///a", "s3://key:secret@bucket/a", "az://container"]
        {
            let url = archive_url(&format!("age+{location}"));
            assert!(is_encrypted(&url) && !is_encrypted(&archive_url(location)));
            assert_eq!(store_url(&url), archive_url(location));
            assert_eq!(directory_of(&url), directory_of(location));
        }
        assert_eq!(directory_of("age+/var/my archive"), Some("/var/my archive".into()));
        assert_eq!(directory_of("age+s3://bucket/a"), None);
    }
}
