//! Every command and flag in the README and in the manual must be one that `quire --help` shows. Hidden aliases
//! therefore fail: the manual teaches the current spellings.

use crate::markdown::Page;
use quire_tests::{package_file, programs};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

/// Flags of other programs that the manual mentions without their command.
const FOREIGN_FLAGS: &[&str] = &[
    "--attachment-cache-dir", // ntfy
    "--build-arg",            // docker build
    "--datastore-endpoint",   // k3s
    "--die-on-term",          // uWSGI
    "--failed",               // .ci/full
    "--nojail",               // Fossil
    "--nolock",               // Datasette
    "--pair",                 // the chaos binary
    "--pgo",                  // packaging/release
    "--profile",              // nextest
    "--tabs",                 // the shell's .import
    "--upgrade",              // the chaos binary
    "--wipes",                // the chaos binary
];

/// What `--help` prints about one command.
struct Help {
    /// Its flags with their dashes, and whether each takes the next word as its value.
    flags: BTreeMap<String, bool>,
    subcommands: BTreeMap<String, Help>,
}

impl Help {
    /// Reads the help of the command at `path`, and of all commands below it.
    fn read(path: &[&str]) -> Help {
        let output = Command::new(&programs().quire).args(path).arg("--help").output().unwrap();
        assert!(output.status.success(), "quire {path:?} --help: {output:?}");
        let mut help = Help { flags: BTreeMap::new(), subcommands: BTreeMap::new() };
        let mut lists_commands = false;
        for line in String::from_utf8(output.stdout).unwrap().lines() {
            // An entry ends at the gap before its description.
            let entry = line.trim_start().split("  ").next().unwrap();
            let indent = line.len() - line.trim_start().len();
            if indent == 0 {
                // The overview groups its commands under a heading for each task.
                lists_commands = line == "Commands:" || path.is_empty() && line != "Examples:";
            } else if entry.starts_with('-') && indent <= 6 {
                let names = entry.split([',', ' ', '[']).filter(|word| word.starts_with('-'));
                help.flags.extend(names.map(|name| (name.to_owned(), entry.contains(" <"))));
            } else if lists_commands && indent == 2 {
                let name = entry.split(' ').next().unwrap();
                if name != "help" && !help.subcommands.contains_key(name) {
                    help.subcommands.insert(name.into(), Help::read(&[path, &[name]].concat()));
                }
            }
        }
        help
    }

    fn has_flag_anywhere(&self, flag: &str) -> bool {
        self.flags.contains_key(flag) || self.subcommands.values().any(|help| help.has_flag_anywhere(flag))
    }

    /// Checks the words after this command's name. Required arguments may be missing, as prose omits them.
    fn check(&self, arguments: &[String]) -> Result<(), String> {
        let mut words = arguments.iter().take_while(|word| *word != "--").enumerate().peekable();
        while let Some((position, word)) = words.next() {
            if let Some(flag) = flag_name(word) {
                let takes_value = *self.flags.get(flag).ok_or_else(|| format!("unknown flag {flag}"))?;
                words.next_if(|(_, next)| takes_value && flag == word && !next.starts_with("--"));
            } else if let Some(subcommand) = self.subcommands.get(word) {
                return subcommand.check(&arguments[position + 1..]);
            } else if !self.subcommands.is_empty() {
                // Anything but a lowercase word is a placeholder, such as COMMAND.
                return if is_name(word) { Err(format!("unknown command {word}")) } else { Ok(()) };
            }
        }
        Ok(())
    }

    /// Checks each `quire` command in a line of code, and returns a message for each wrong one.
    fn check_line(&self, line: &str) -> Vec<String> {
        let check = |words: &Vec<String>| {
            self.check(&words[1..]).err().map(|error| format!("{error} in `{}`", words.join(" ")))
        };
        invocations(line).iter().filter_map(check).collect()
    }
}

/// The words of each `quire` command in a line of code, from the program's name on.
pub(crate) fn invocations(line: &str) -> Vec<Vec<String>> {
    let mut found = Vec::new();
    // To systemctl, `quire` is a unit.
    for words in commands(line).iter().filter(|words| words.first().is_none_or(|it| it != "systemctl")) {
        for (position, word) in words.iter().enumerate() {
            // Within another command, `quire` before a flag is the user or the group of that name.
            let is_program = (word == "quire" || word.ends_with("/quire"))
                && (position == 0 || words.get(position + 1).is_some_and(|next| is_name(next)));
            if is_program {
                found.push(words[position..].to_vec());
            }
        }
    }
    found
}

/// The lines of a page's code blocks, and its spans.
pub(crate) fn code_lines(page: &Page) -> Vec<String> {
    let mut lines = page.spans.clone();
    // A `text` block is a diagram or output.
    for block in page.blocks.iter().filter(|block| block.language != "text") {
        lines.extend(block.text.replace("\\\n", " ").lines().map(str::to_owned));
    }
    lines
}

/// The flags that a page mentions without their command, which may belong to any.
pub(crate) fn bare_flags(page: &Page) -> impl Iterator<Item = &str> {
    let spans = page.spans.iter().filter(|span| span.starts_with("--"));
    let flags = spans.flat_map(|span| span.split(' ').take_while(|word| *word != "--").filter_map(flag_name));
    flags.filter(|flag| !FOREIGN_FLAGS.contains(flag))
}

/// Whether a word has the form of a command's or a flag's name.
fn is_name(word: &str) -> bool {
    word.starts_with(|c: char| c.is_ascii_lowercase())
        && word.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-'))
}

/// `--db` for `--db=app`; `None` if the word isn't a flag.
fn flag_name(word: &str) -> Option<&str> {
    let flag = word.split('=').next()?;
    is_name(flag.strip_prefix("--").or_else(|| flag.strip_prefix('-'))?).then_some(flag)
}

/// Splits a line of shell into simple commands, and those into words. Quoted text stays in its word.
fn commands(line: &str) -> Vec<Vec<String>> {
    let (mut commands, mut words, mut word) = (Vec::new(), Vec::new(), String::new());
    let mut quote = None;
    for c in line.chars() {
        if quote.is_some() || matches!(c, '\'' | '"') {
            quote = if quote == Some(c) { None } else { quote.or(Some(c)) };
            word.push(c);
        } else if c == '#' && word.is_empty() {
            break;
        } else if c.is_whitespace() || "|&;()".contains(c) {
            words.extend((!word.is_empty()).then(|| std::mem::take(&mut word)));
            if !c.is_whitespace() {
                commands.push(std::mem::take(&mut words));
            }
        } else {
            word.push(c);
        }
    }
    words.extend((!word.is_empty()).then_some(word));
    commands.push(words);
    commands
}

/// The paths of the manual's pages, in the checkout at `root`.
pub(crate) fn pages(root: &Path) -> Vec<String> {
    let mut pages = vec!["README.md".to_owned()];
    for folder in ["docs", "docs/guides", "docs/reference", "docs/internals"] {
        let names = root.join(folder).read_dir().unwrap().map(|entry| entry.unwrap().file_name());
        pages.extend(
            names.map(|name| format!("{folder}/{}", name.display())).filter(|it| it.ends_with(".md")),
        );
    }
    pages
}

#[test]
fn the_manual_uses_only_existing_commands_and_flags() {
    let help = Help::read(&[]);
    let mut errors = Vec::new();
    for path in pages(&package_file("..")).into_iter().chain(["tests/README.md".into()]) {
        let page = Page::read(&path);
        let mut report = |error: String| errors.push(format!("{path}: {error}"));
        code_lines(&page).iter().flat_map(|line| help.check_line(line)).for_each(&mut report);
        for flag in bare_flags(&page).filter(|flag| !help.has_flag_anywhere(flag)) {
            report(format!("no command has the flag {flag}"));
        }
    }
    errors.sort();
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn the_help_of_run_begins_with_the_flags_that_protect_an_app() {
    for help in ["-h", "--help"] {
        let output = Command::new(&programs().quire).args(["run", help]).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        let flags = text.lines().filter_map(|line| line.strip_prefix("      --")?.split([' ', '[']).next());
        assert_eq!(
            Vec::from_iter(flags.take(12)).join(" "),
            "file db dir single files with listen app-addr health raft-addr join-file archive"
        );
    }
}

#[test]
fn wrong_commands_and_flags_are_detected() {
    let help = Help::read(&[]);
    for line in [
        "quire stats",
        "quire db remove app",
        "quire status --db app",
        "quire db import FILE --replace",
        "quire run --single --dbs app.db -- ./app",
        "quire run --db app.db -- quire changes --nope",
        "(umask 077; sudo quire invite --tokens > invitation)",
        "ExecStart=/usr/bin/quire run -x",
    ] {
        assert_eq!(help.check_line(line).len(), 1, "{line}");
    }
    for line in [
        "quire COMMAND --help",
        "quire db revert --at -10m",
        "quire run --single=hook --db app.db -- ./app --its-own-flag",
        "quire shell 'SELECT 1 --comment' | sort --reverse # quire nope",
        "install -o quire -m 0600 invitation /var/lib/quire",
        "systemctl start quire quire-shop",
    ] {
        assert_eq!(help.check_line(line), [""; 0], "{line}");
    }
}
