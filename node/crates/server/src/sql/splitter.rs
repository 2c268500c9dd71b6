//! Finds the ends of statements in an SQL text, byte by byte, by the rules of `sqlite3_complete`: at
//! semicolons outside of strings, names, comments and the bodies of triggers.

/// Finds the ends of statements.
#[derive(Debug)]
pub struct Splitter {
    /// The state for the next byte.
    lex: Lex,
    /// The state after the last token.
    syntax: Syntax,
    word: Vec<u8>,
    has_bare_cr: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lex {
    Plain,
    Word,
    /// A `-`, which may begin a comment.
    Dash,
    /// A `/`, which may begin a comment.
    Slash,
    /// In a comment that ends with the line; true after a `\r`, which doesn't end it.
    Line(bool),
    /// Inside `/* */`; true after a `*`.
    Block(bool),
    /// In a quoted token that ends with this byte. A doubled quote ends the token and begins a new one.
    Quote(u8),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Syntax {
    Nothing,
    Normal,
    Explain,
    Create,
    /// In a trigger, whose statements have semicolons of their own.
    Trigger,
    /// After a semicolon in a trigger's body.
    Semicolon,
    /// After `; END`.
    End,
}

fn is_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'$' || byte >= 0x80
}

impl Default for Splitter {
    fn default() -> Splitter {
        Splitter { lex: Lex::Plain, syntax: Syntax::Nothing, word: Vec::new(), has_bare_cr: false }
    }
}

impl Splitter {
    /// Consumes a byte, and returns whether a statement ends with it.
    pub fn feed(&mut self, byte: u8) -> bool {
        match self.lex {
            Lex::Word if is_word(byte) => {
                // Truncate the word, as no relevant keyword is longer than this.
                if self.word.len() < 16 {
                    self.word.push(byte.to_ascii_lowercase());
                }
                return false;
            }
            Lex::Word => {
                let word = std::mem::take(&mut self.word);
                self.token(&word);
            }
            Lex::Dash if byte == b'-' => {
                self.lex = Lex::Line(false);
                return false;
            }
            Lex::Slash if byte == b'*' => {
                self.lex = Lex::Block(false);
                return false;
            }
            Lex::Dash | Lex::Slash => self.token(b"-"),
            Lex::Line(after_cr) => {
                self.lex = if byte == b'\n' { Lex::Plain } else { Lex::Line(byte == b'\r') };
                self.has_bare_cr |=
                    after_cr && !matches!(byte, b'\r' | b'\n') && self.syntax == Syntax::Nothing;
                return false;
            }
            Lex::Block(star) => {
                self.lex = if star && byte == b'/' { Lex::Plain } else { Lex::Block(byte == b'*') };
                return false;
            }
            Lex::Quote(end) => {
                if byte == end {
                    self.lex = Lex::Plain;
                }
                return false;
            }
            Lex::Plain => {}
        }
        self.lex = Lex::Plain;
        match byte {
            b';' => return self.semicolon(),
            b' ' | b'\t' | b'\r' | b'\n' | b'\x0c' => {}
            b'-' => self.lex = Lex::Dash,
            b'/' => self.lex = Lex::Slash,
            b'\'' | b'"' | b'`' | b'[' => {
                self.token(b"'");
                self.lex = Lex::Quote(if byte == b'[' { b']' } else { byte });
            }
            _ if is_word(byte) => {
                self.lex = Lex::Word;
                self.word.push(byte.to_ascii_lowercase());
            }
            _ => self.token(&[byte]),
        }
        false
    }

    /// Whether a comment between two statements contains a `\r`. The author may have meant it as a line
    /// break, in which case the comment hides the statements after it.
    pub(crate) fn may_hide_statements(&self) -> bool {
        self.has_bare_cr
    }

    /// Whether only white space and comments follow the last statement, and no block comment is open.
    pub fn is_between_statements(&self) -> bool {
        self.syntax == Syntax::Nothing && matches!(self.lex, Lex::Plain | Lex::Line(_))
    }

    /// The text that closes an open comment, so that a semicolon can be appended. Empty outside comments.
    pub(crate) fn comment_terminator(&self) -> &'static str {
        match self.lex {
            Lex::Line(_) => "\n",
            Lex::Block(_) => "*/",
            _ => "",
        }
    }

    /// The text that ends an open string, name or comment.
    pub fn pending_delimiter(&self) -> &'static str {
        match self.lex {
            Lex::Block(_) => "*/",
            Lex::Quote(b'\'') => "'",
            Lex::Quote(b'"') => "\"",
            Lex::Quote(b'`') => "`",
            Lex::Quote(_) => "]",
            _ => "",
        }
    }

    /// Advances the state machine of `sqlite3_complete` (complete.c) by a token other than a semicolon.
    fn token(&mut self, word: &[u8]) {
        self.syntax = match (self.syntax, word) {
            (Syntax::Nothing, b"explain") => Syntax::Explain,
            (Syntax::Nothing | Syntax::Explain, b"create") => Syntax::Create,
            (Syntax::Explain, b"explain" | b"temp" | b"temporary" | b"trigger" | b"end") => Syntax::Normal,
            (Syntax::Explain, _) => Syntax::Explain,
            (Syntax::Create, b"temp" | b"temporary") => Syntax::Create,
            (Syntax::Create, b"trigger") => Syntax::Trigger,
            (Syntax::Semicolon, b"end") => Syntax::End,
            (Syntax::Trigger | Syntax::Semicolon | Syntax::End, _) => Syntax::Trigger,
            _ => Syntax::Normal,
        };
    }

    fn semicolon(&mut self) -> bool {
        let inside = matches!(self.syntax, Syntax::Trigger | Syntax::Semicolon);
        self.syntax = if inside { Syntax::Semicolon } else { Syntax::Nothing };
        !inside
    }
}

/// The statements of a text, in order, each with its semicolon. The last may lack one.
pub(crate) fn split(sql: &str) -> impl Iterator<Item = &str> {
    let mut rest = sql;
    std::iter::from_fn(move || {
        let mut splitter = Splitter::default();
        let end = rest.bytes().position(|byte| splitter.feed(byte)).map_or(rest.len(), |at| at + 1);
        let statement;
        (statement, rest) = rest.split_at(end);
        Some(statement.trim()).filter(|statement| !statement.is_empty())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn statements_end_where_sqlite_ends_them() {
        let trigger = "CREATE TEMP TRIGGER t AFTER INSERT ON a BEGIN SELECT ';'; SELECT 'end'; END;";
        for statement in [
            "SELECT 1;",
            "SELECT ';', \"a;b\", `;`, [;], 'it''s;';",
            "SELECT 1 - 2 / 3; ",
            "/* ; */ SELECT 1 -- ; '\n;",
            "EXPLAIN CREATE TRIGGER t AFTER INSERT ON a BEGIN SELECT 1; END ;",
            "CREATE TABLE trigger_log(a, \"end\");",
            "SELECT CASE WHEN 1 THEN 2 END;",
            trigger,
        ] {
            let twice = format!("{statement}\n{statement}");
            let found: Vec<_> = split(&twice).collect();
            assert_eq!(found, [statement.trim(), statement.trim()], "{statement}");
        }
        assert_eq!(split("SELECT 1; SELECT 2").collect::<Vec<_>>(), ["SELECT 1;", "SELECT 2"]);
        assert_eq!(split(" \n").count(), 0);
    }

    proptest! {
        /// The splitter agrees with `sqlite3_complete`.
        #[test]
        fn as_sqlite3_complete(parts in proptest::collection::vec(proptest::sample::select(vec![
            "CREATE ", "TRIGGER ", "END", ";", " ", "TEMP ", "EXPLAIN ", "'a;'", "\"", "--", "\n", "/*", "*/", "x", "-",
            "/", "1", "$",
        ]), 0..14))
        {
            let sql = parts.concat();
            let c = std::ffi::CString::new(sql.clone()).unwrap();
            // SAFETY: `sqlite3_complete` reads a C string.
            let complete = unsafe { rusqlite::ffi::sqlite3_complete(c.as_ptr()) } != 0;
            let mut splitter = Splitter::default();
            let ended = sql.bytes().filter(|byte| splitter.feed(*byte)).count() > 0;
            let is_complete_by_splitter = ended && splitter.syntax == Syntax::Nothing && splitter.lex == Lex::Plain;
            prop_assert_eq!(is_complete_by_splitter, complete, "{:?}", sql);
        }
    }
}
