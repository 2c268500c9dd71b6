//! Reads text as UTF-8, as SQLite expects. No encoding is guessed: a byte-order mark decides, as Windows' tools write
//! one. Without it, a text is in the encoding that the user names, or else UTF-8.
//!
//! Every small file that a user supplies is read by [`read`] or [`read_bytes`]: secrets, invitations, certificates, users
//! and the configuration. Large ones stream through [`Utf8`].

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

/// The way out for a text that isn't UTF-8.
pub const CONVERT_HINT: &str = "convert the file, such as by `iconv -f WINDOWS-1252 -t UTF-8`";
/// The way out for a text with NUL characters. UTF-16 has them, and is often valid UTF-8 otherwise.
pub const NUL_HINT: &str =
    "if the file is UTF-16 without a byte-order mark, convert it, such as by `iconv -f UTF-16LE -t UTF-8`";

/// The length of the longest byte-order mark.
const MAX_BOM_BYTES: u64 = 3;
/// The limit for a file that is read at once. The largest of those, bundles of CA certificates, have about 200 KiB.
const MAX_FILE_BYTES: u64 = 16 << 20;
/// Bytes decoded at once.
const CHUNK_BYTES: usize = 16 << 10;

/// Formats bytes as hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}

/// Removes surrounding whitespace and quotes, which Windows' `echo` and Docker's `--env-file` keep.
pub fn unquote(text: &str) -> &str {
    let text = text.trim();
    let inner = |quote| text.strip_prefix(quote)?.strip_suffix(quote);
    inner('"').or_else(|| inner('\'')).map_or(text, str::trim)
}

/// Keeps the words that end within the first `max_bytes`, and replaces the others by an ellipsis.
pub fn truncate(text: &str, max_bytes: usize) -> String {
    if text.len() <= max_bytes {
        return text.to_owned();
    }
    format!("{}…", first_words(text, max_bytes))
}

/// Like [`truncate`], but omits the middle: a message begins with its subject, and a library's error ends with its cause.
pub fn abridge(text: &str, max_bytes: usize) -> String {
    if text.len() <= max_bytes {
        return text.to_owned();
    }
    let first = first_words(text, max_bytes / 2);
    format!("{first} … {}", last_words(text, max_bytes - first.len()))
}

/// `text` is longer than `max_bytes`. A word is split only if more than half of the room would be unused, as with a long path.
fn first_words(text: &str, max_bytes: usize) -> &str {
    let space = (max_bytes / 2..=max_bytes).rfind(|at| text.as_bytes()[*at].is_ascii_whitespace());
    let end = space.or_else(|| (0..=max_bytes).rfind(|at| text.is_char_boundary(*at)));
    &text[..end.unwrap_or(0)]
}

/// The same, from the end.
fn last_words(text: &str, max_bytes: usize) -> &str {
    let earliest = text.len() - max_bytes;
    let word = (earliest..=earliest + max_bytes / 2).find(|at| text.as_bytes()[at - 1].is_ascii_whitespace());
    let start = word.or_else(|| (earliest..text.len()).find(|at| text.is_char_boundary(*at)));
    &text[start.unwrap_or(text.len())..]
}

/// Removes the offending value from an error message of serde, as it may be a secret.
pub fn without_value(message: &str) -> String {
    let kind = ["invalid type", "invalid value"].into_iter().find(|kind| message.starts_with(kind));
    match kind.zip(message.rsplit_once(", expected ")) {
        Some((kind, (_, expected))) => format!("{kind}, expected {expected}"),
        None => message.to_owned(),
    }
}

/// Reads a small file that may be binary. It is converted to UTF-8 if it has a byte-order mark.
pub fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    let (mut raw, mut bytes) = (Vec::new(), Vec::new());
    if File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut raw)? as u64 > MAX_FILE_BYTES {
        let why = format!("it is larger than {} MiB; check the path", MAX_FILE_BYTES >> 20);
        return Err(io::Error::new(ErrorKind::FileTooLarge, why));
    }
    Utf8::new(&raw[..]).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Reads a small text file. All its lines end in `\n`.
pub fn read(path: &Path) -> io::Result<String> {
    let bytes = read_bytes(path)?;
    let refuse = |at: usize, why: String| {
        let line = 1 + bytes[..at].iter().filter(|byte| **byte == b'\n').count();
        io::Error::new(ErrorKind::InvalidData, format!("line {line} {why}"))
    };
    if let Some(at) = bytes.iter().position(|byte| *byte == 0) {
        return Err(refuse(at, format!("has a NUL character; {NUL_HINT}")));
    }
    let text = str::from_utf8(&bytes)
        .map_err(|error| refuse(error.valid_up_to(), format!("is not valid UTF-8; {CONVERT_HINT}")))?;
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

enum DecodeState {
    /// Nothing was read yet.
    New,
    /// The input needs no conversion.
    Plain,
    Decoded(Decoder),
    Ended,
}

/// Converts a text to UTF-8 as it is read, and removes its byte-order mark. UTF-8 passes unchecked: its parser refuses
/// invalid bytes and NULs, as it knows the line, and where a dump or an export may have them.
pub struct Utf8<R> {
    inner: R,
    encoding: &'static Encoding,
    state: DecodeState,
    /// Bytes that were read and not decoded yet.
    raw: Vec<u8>,
    /// Decoded bytes; the first `at` of them were already returned.
    ready: Vec<u8>,
    at: usize,
}

impl<R: Read> Utf8<R> {
    /// Reads UTF-8, or UTF-16 with a byte-order mark.
    pub fn new(inner: R) -> Utf8<R> {
        Utf8::of(inner, UTF_8)
    }

    /// Reads a text in this encoding, unless it begins with another encoding's byte-order mark.
    pub fn of(inner: R, encoding: &'static Encoding) -> Utf8<R> {
        Utf8 { inner, encoding, state: DecodeState::New, raw: Vec::new(), ready: Vec::new(), at: 0 }
    }

    fn begin(&mut self) -> io::Result<()> {
        let mut head = Vec::new();
        self.inner.by_ref().take(MAX_BOM_BYTES).read_to_end(&mut head)?;
        let (encoding, bom_bytes) = Encoding::for_bom(&head).unwrap_or((self.encoding, 0));
        head.drain(..bom_bytes);
        if encoding == UTF_8 {
            (self.state, self.ready) = (DecodeState::Plain, head);
        } else {
            (self.state, self.raw) =
                (DecodeState::Decoded(encoding.new_decoder_without_bom_handling()), head);
        }
        Ok(())
    }

    /// Decodes the next chunk into `ready`, which stays empty at the end of the input.
    fn decode(&mut self) -> io::Result<()> {
        self.ready.clear();
        self.at = 0;
        while self.ready.is_empty() {
            let DecodeState::Decoded(decoder) = &mut self.state else { return Ok(()) };
            let is_end = self.inner.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut self.raw)? == 0;
            let max_length = decoder.max_utf8_buffer_length_without_replacement(self.raw.len());
            self.ready.resize(max_length.unwrap_or(4 * CHUNK_BYTES), 0);
            let (result, read, written) =
                decoder.decode_to_utf8_without_replacement(&self.raw, &mut self.ready, is_end);
            self.ready.truncate(written);
            self.raw.drain(..read);
            match result {
                DecoderResult::InputEmpty if is_end => self.state = DecodeState::Ended,
                DecoderResult::InputEmpty | DecoderResult::OutputFull => {}
                DecoderResult::Malformed(..) => {
                    let why = format!("its text is not valid {}", decoder.encoding().name());
                    return Err(io::Error::new(ErrorKind::InvalidData, why));
                }
            }
        }
        Ok(())
    }
}

impl<R: Read> Read for Utf8<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if let DecodeState::New = self.state {
            self.begin()?;
        }
        if self.at == self.ready.len() {
            if let DecodeState::Plain = self.state {
                return self.inner.read(into);
            }
            self.decode()?;
        }
        let n = (&self.ready[self.at..]).read(into)?;
        self.at += n;
        Ok(n)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A reader that returns one byte at a time.
    struct OneByteReader<'a>(&'a [u8]);

    impl Read for OneByteReader<'_> {
        fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
            let n = into.len().min(1);
            self.0.read(&mut into[..n])
        }
    }

    #[test]
    fn text_is_truncated_between_characters() {
        assert_eq!(
            [0, 1, 2, 3, 4, 9].map(|max| truncate("aéé", max)),
            ["…", "a…", "a…", "aé…", "aé…", "aéé"]
        );
    }

    #[test]
    fn files_are_read_as_windows_saves_them() {
        let dir = tempfile::tempdir().unwrap();
        let (path, text) = (dir.path().join("file"), "a = 1\r\nb = \"\u{e9}\"\r");
        let utf_16 =
            |text: &str, order: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(order).collect::<Vec<_>>();
        let marked = format!("\u{feff}{text}");
        let orders = [u16::to_le_bytes, u16::to_be_bytes];
        let utf_8 = [text.into(), marked.clone().into_bytes()];
        for bytes in utf_8.into_iter().chain(orders.map(|order| utf_16(&marked, order))) {
            std::fs::write(&path, &bytes).unwrap();
            assert_eq!(read(&path).unwrap(), "a = 1\nb = \"\u{e9}\"\n", "{bytes:?}");
        }
        for order in orders {
            std::fs::write(&path, utf_16("a = 1", order)).unwrap();
            assert_eq!(
                read(&path).unwrap_err().to_string(),
                format!("line 1 has a NUL character; {NUL_HINT}")
            );
        }
        std::fs::write(&path, b"\x80\r\n\0\0binary").unwrap();
        assert_eq!(read_bytes(&path).unwrap(), b"\x80\r\n\0\0binary");
        assert_eq!(read(Path::new("/dev/zero")).unwrap_err().kind(), ErrorKind::FileTooLarge);
    }

    fn all(bytes: &[u8]) -> io::Result<Vec<u8>> {
        let (mut at_once, mut slowly) = (Vec::new(), Vec::new());
        let result = Utf8::new(bytes).read_to_end(&mut at_once);
        assert_eq!(Utf8::new(OneByteReader(bytes)).read_to_end(&mut slowly).is_ok(), result.is_ok());
        result.map(|_| {
            assert_eq!(at_once, slowly);
            at_once
        })
    }

    #[test]
    fn the_nodes_own_files_must_be_text() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, b"\xff\xfe\xe9\0").unwrap();
        assert_eq!(read(&path).unwrap(), "é");
        std::fs::write(&path, b"a\nZo\xeb").unwrap();
        assert!(read(&path).unwrap_err().to_string().starts_with("line 2 is not valid UTF-8"));
    }

    #[test]
    fn a_script_is_read_as_people_save_it() {
        let long = "SELECT 'größer, 漢字, 🦀';\r\n".repeat(3000);
        for text in ["", "S", "é", long.as_str()] {
            let utf_16 = |order: fn(u16) -> [u8; 2]| -> Vec<u8> {
                std::iter::once(0xfeff).chain(text.encode_utf16()).flat_map(order).collect()
            };
            let marked = format!("\u{feff}{text}").into_bytes();
            for saved in [text.into(), marked, utf_16(u16::to_le_bytes), utf_16(u16::to_be_bytes)] {
                assert_eq!(all(&saved).unwrap(), text.as_bytes());
            }
        }
        // Another encoding can't be guessed.
        assert_eq!(all(b"SELECT 'gr\xf6\xdfer'").unwrap(), b"SELECT 'gr\xf6\xdfer'");
        let mut text = String::new();
        Utf8::of(&b"gr\xf6\xdfer \x80"[..], encoding_rs::WINDOWS_1252).read_to_string(&mut text).unwrap();
        assert_eq!(text, "gr\u{f6}\u{df}er \u{20ac}");
        for bad in [&b"\xff\xfeS"[..], b"\xff\xfe\0\xd8", b"\xff\xfe\0\xdcS\0", b"\xff\xfe\0\xd8S\0"] {
            assert_eq!(all(bad).unwrap_err().kind(), ErrorKind::InvalidData, "{bad:?}");
        }
    }

    #[test]
    fn a_long_text_is_cut_between_words() {
        let text = "the archive fails because the connection was refused";
        assert_eq!([17, 20].map(|max| truncate(text, max)), ["the archive fails…"; 2]);
        assert_eq!(abridge(text, 28), "the archive … was refused");
        assert_eq!([truncate(text, text.len()), abridge(text, text.len())], [text; 2]);
        assert_eq!(truncate("a /ééééééé", 8), "a /éé…");
        (0..20).for_each(|max| assert!(abridge("漢字 漢字漢字", max).len() <= max + " … ".len()));
    }
}
