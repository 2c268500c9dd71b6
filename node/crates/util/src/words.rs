//! Splits SQL into words, as SQLite's tokenizer does.

/// A token: anything but white space and comments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Word<'a> {
    /// A keyword, or another word without quotes.
    Plain(&'a [u8]),
    /// A name or a string, without its quotes.
    Quoted(&'a [u8]),
    /// A punctuation character.
    Symbol(u8),
}

impl Word<'_> {
    /// Whether this is the given unquoted word, ignoring ASCII case.
    pub fn is(self, word: &str) -> bool {
        matches!(self, Word::Plain(plain) if plain.eq_ignore_ascii_case(word.as_bytes()))
    }

    /// Whether this word starts a transaction control statement, such as `BEGIN` or `RELEASE`.
    pub fn is_transaction_control(self) -> bool {
        const WORDS: [&str; 6] = ["begin", "commit", "end", "rollback", "savepoint", "release"];
        WORDS.iter().any(|word| self.is(word))
    }

    /// The text without its quotes; empty for a symbol.
    pub fn name(self) -> String {
        let (Word::Plain(name) | Word::Quoted(name)) = self else { return String::new() };
        String::from_utf8_lossy(name).into_owned()
    }

    /// Whether this word is `name`, quoted or not, ignoring ASCII case.
    pub fn is_name(self, name: &str) -> bool {
        self.is(name) || matches!(self, Word::Quoted(quoted) if quoted.eq_ignore_ascii_case(name.as_bytes()))
    }
}

/// The words of SQL without its semicolons.
pub fn words(sql: &str) -> impl Iterator<Item = Word<'_>> {
    Words(sql.as_bytes()).filter(|word| *word != Word::Symbol(b';'))
}

/// The words of the SQL that is left.
pub struct Words<'a>(pub &'a [u8]);

impl<'a> Words<'a> {
    fn advance(&mut self, at: usize) -> &'a [u8] {
        let (head, tail) = self.0.split_at(at.min(self.0.len()));
        self.0 = tail;
        head
    }
}

impl<'a> Iterator for Words<'a> {
    type Item = Word<'a>;

    fn next(&mut self) -> Option<Word<'a>> {
        let find = |text: &[u8], end: &[u8]| text.windows(end.len()).position(|window| window == end);
        loop {
            let text = self.0;
            match *text {
                [] => return None,
                [b' ' | b'\t' | b'\n' | b'\r' | 0x0c, ..] => drop(self.advance(1)),
                // For SQLite, a byte-order mark is white space. Concatenated files have them in the middle.
                [0xef, 0xbb, 0xbf, ..] => drop(self.advance(3)),
                [b'-', b'-', ..] => drop(self.advance(find(text, b"\n").unwrap_or(text.len()))),
                [b'/', b'*', ..] => {
                    let end = find(text.get(2..).unwrap_or_default(), b"*/");
                    self.advance(end.map_or(text.len(), |end| end + 4));
                }
                // A doubled quote splits a name into pieces, which match none of the names that callers
                // look for.
                [quote @ (b'\'' | b'"' | b'`' | b'['), ref rest @ ..] => {
                    let quote = if quote == b'[' { b']' } else { quote };
                    let end = rest.iter().position(|&byte| byte == quote).unwrap_or(rest.len());
                    self.advance(end + 2);
                    return rest.get(..end).map(Word::Quoted);
                }
                [first, ..] => {
                    let is_word_byte =
                        |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'$' | 128..);
                    let end = text.iter().position(|&byte| !is_word_byte(byte)).unwrap_or(text.len());
                    if end == 0 {
                        self.advance(1);
                        return Some(Word::Symbol(first));
                    }
                    return Some(Word::Plain(self.advance(end)));
                }
            }
        }
    }
}
