//! Users' scripts have the command lines of the previous release's manual, so today's parser must accept them all. A
//! hidden alias counts.

use crate::commands::{bare_flags, code_lines, invocations, pages};
use crate::markdown::Page;
use clap::error::{ContextKind, ErrorKind};
use clap::{Command, CommandFactory as _};
use quire_node::Cli;
use quire_tests::released::{check_out, have_previous_commit};

/// Whether a word stands for a value that the reader or the shell fills in, such as `TIME` or `$URL`.
fn is_placeholder(word: &str) -> bool {
    word.contains(|c: char| c.is_ascii_uppercase() || "$…".contains(c))
}

/// The arguments that a shell would pass.
fn arguments(words: &[String]) -> Vec<String> {
    let is_redirection = |word: &str| word.trim_start_matches('2').starts_with(['<', '>']);
    let words = words.iter().take_while(|word| !is_redirection(word));
    // `$` is what remains of a command substitution.
    words
        .filter(|word| !["…", "$"].contains(&word.as_str()))
        .map(|word| word.replace(['\'', '"'], ""))
        .collect()
}

/// Parses a command line. Required arguments and values may be missing, as prose omits them.
fn parse(definition: &mut Command, mut words: Vec<String>) -> Result<(), clap::Error> {
    loop {
        let Err(error) = definition.try_get_matches_from_mut(&words) else { return Ok(()) };
        let context = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
        let (argument, value) = (context(ContextKind::InvalidArg), context(ContextKind::InvalidValue));
        match error.kind() {
            ErrorKind::DisplayHelp
            | ErrorKind::DisplayVersion
            | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
            | ErrorKind::MissingRequiredArgument
            | ErrorKind::MissingSubcommand => return Ok(()),
            ErrorKind::InvalidSubcommand if is_placeholder(&context(ContextKind::InvalidSubcommand)) => {
                return Ok(());
            }
            // Parse the rest without that argument.
            ErrorKind::InvalidValue | ErrorKind::ValueValidation
                if value.is_empty() || is_placeholder(&value) =>
            {
                let (flag, count) = (argument.split([' ', '[']).next(), words.len());
                words.retain(|word| *word != value && word.split('=').next() != flag);
                if words.len() == count {
                    return Err(error);
                }
            }
            _ => return Err(error),
        }
    }
}

fn has_flag(command: &Command, flag: &str) -> bool {
    let is_own = command.get_arguments().any(|argument| {
        let mut names = argument.get_long().into_iter().chain(argument.get_all_aliases().unwrap_or_default());
        names.any(|name| flag == format!("--{name}"))
            || argument.get_short().is_some_and(|it| flag == format!("-{it}"))
    });
    is_own || command.get_subcommands().any(|command| has_flag(command, flag))
}

fn definition() -> Command {
    let mut definition = Cli::command();
    definition.build();
    definition
}

#[test]
fn the_commands_and_flags_of_its_manual_are_accepted() {
    if !have_previous_commit() {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    check_out(root.path()).unwrap();
    let (mut definition, mut errors, mut count) = (definition(), Vec::new(), 0);
    for path in pages(root.path()) {
        let page = Page::parse(&std::fs::read_to_string(root.path().join(&path)).unwrap());
        for words in code_lines(&page).iter().flat_map(|line| invocations(line)) {
            count += 1;
            if let Err(error) = parse(&mut definition, arguments(&words)) {
                errors.push(format!(
                    "{path}: `{}`: {}",
                    words.join(" "),
                    error.to_string().lines().next().unwrap()
                ));
            }
        }
        let missing = bare_flags(&page).filter(|flag| !has_flag(&definition, flag));
        errors.extend(missing.map(|flag| format!("{path}: no command has the flag {flag}")));
    }
    assert!(errors.is_empty() && count > 500, "of {count} commands:\n{}", errors.join("\n"));
}

#[test]
fn rejected_commands_and_flags_are_detected() {
    let mut definition = definition();
    for line in [
        "quire stats",
        "quire status surplus",
        "quire backup --format nope",
        "quire backup --format FORMAT --nope",
        "quire backup --db --nope",
    ] {
        assert!(parse(&mut definition, arguments(&invocations(line)[0])).is_err(), "{line}");
    }
    assert!(has_flag(&definition, "--single") && !has_flag(&definition, "--nope"));
}
