//! Divides an app's definition between its unit, the node's settings and the next machine.

use super::syntax::Variable;
use crate::args::{AppDefinition, AppField, FieldOwner, FieldSetting, InService, ValueKind};
use crate::cli::display::quoted;
use anyhow::{Context as _, anyhow, ensure};
use quire_node_archive::url::{archive_url, is_encrypted, without_credentials};
use quire_node_engine::config::args::parse_listen_addr;
use quire_node_util::extensions;
use std::ffi::OsStr;
use std::path::{Path, absolute};

/// Stands for a secret.
pub(super) const HIDDEN: &str = "(hidden)";

/// The fields that a service passes on. The next machine's are for a shell, each after a space.
#[derive(Default)]
pub(super) struct ServiceFlags {
    /// The arguments of the unit's `quire run`.
    pub app: Vec<String>,
    pub node: Vec<Variable>,
    pub next_app: String,
    pub next_node: String,
    /// The same, without secrets.
    pub public_next_node: String,
}

impl ServiceFlags {
    pub(super) fn new(definition: &AppDefinition) -> anyhow::Result<ServiceFlags> {
        let mut flags = ServiceFlags::default();
        for setting in definition.settings().iter().filter(|it| it.field.owner != FieldOwner::Installer) {
            let field = setting.field;
            match field.traits.in_service {
                InService::Supplied => {}
                InService::Fixed(own) if setting.values.iter().all(|it| Path::new(it) == Path::new(own)) => {}
                InService::Members => flags.next_app += &for_next_machine(field, &values(setting)?),
                InService::Passed | InService::Fixed(_) => flags.add(field, &values(setting)?),
            }
        }
        Ok(flags)
    }

    fn add(&mut self, field: &AppField, values: &[String]) {
        let next = |values: &[String]| {
            if field.traits.is_local { String::new() } else { for_next_machine(field, values) }
        };
        let Some(name) = field.variable() else {
            self.app.extend(words(field, values));
            self.next_app += &next(values);
            return;
        };
        let value = if values.is_empty() { "true".into() } else { values.join(",") };
        self.node.push(Variable { name: name.into(), value });
        self.next_node += &next(values);
        self.public_next_node += &match field.traits.kind {
            ValueKind::Secret => next(&[HIDDEN.into()]),
            _ => next(values),
        };
    }
}

/// A setting's values, as a service needs them. The app's unit has a working directory for its paths, and the node's has none.
fn values(setting: &FieldSetting) -> anyhow::Result<Vec<String>> {
    let (field, mut values) = (setting.field, Vec::new());
    for value in &setting.values {
        let (text, path) = (utf8(value)?, Path::new(value));
        if field.owner != FieldOwner::Node {
            values.push(text);
            continue;
        }
        ensure!(!text.contains(char::is_control), "--{}: its value has a control character", field.flag());
        values.push(match field.traits.kind {
            ValueKind::Archive if is_encrypted(&text) => archive_url(&text),
            ValueKind::Archive if !text.starts_with('.') => without_credentials(&text),
            ValueKind::Archive | ValueKind::Path | ValueKind::InputFile => absolute_text(path)?,
            // A bare name in a file has been looked for in that file's directory.
            ValueKind::Library if setting.line.is_none() => utf8(extensions::resolve(path).as_os_str())?,
            _ => text,
        });
    }
    Ok(values)
}

fn words(field: &AppField, values: &[String]) -> Vec<String> {
    let flag = format!("--{}", field.flag());
    if values.is_empty() {
        return vec![flag];
    }
    let mut words = Vec::new();
    for value in values {
        if field.is_switch() || value.starts_with('-') {
            words.push(format!("{flag}={value}"));
        } else {
            words.extend([flag.clone(), value.clone()]);
        }
    }
    words
}

/// A field for the shell of another machine. That shell fills in its own address.
fn for_next_machine(field: &AppField, values: &[String]) -> String {
    if field.traits.kind != ValueKind::Address {
        return words(field, values).iter().map(|word| format!(" {}", quoted(word))).collect();
    }
    let portable = |text| match parse_listen_addr(text) {
        Ok(own) if !own.ip().is_loopback() && !own.ip().is_unspecified() => {
            format!("\"${{ip:?set it to the address of this machine}}:{}\"", own.port())
        }
        _ => quoted(text).to_string(),
    };
    let mut flags = String::new();
    for value in values {
        flags += &format!(" --{} {}", field.flag(), Vec::from_iter(value.split('=').map(portable)).join("="));
    }
    flags
}

pub(super) fn absolute_text(path: &Path) -> anyhow::Result<String> {
    utf8(absolute(path).with_context(|| format!("{path:?}"))?.as_os_str())
}

pub(super) fn utf8(word: &OsStr) -> anyhow::Result<String> {
    word.to_str().map(str::to_owned).ok_or_else(|| anyhow!("{word:?} is not UTF-8, as systemd requires"))
}
