//! Flags that several commands share, so that each is spelled one way.

use clap::Args;

/// `--db NAME`.
#[derive(Clone, Debug, Default, Args)]
pub struct DatabaseArgs {
    /// The database [default: the setting default-db, main, or the only one].
    #[arg(long, value_name = "NAME")]
    pub db: Option<String>,
}

/// The database argument of `db create` and `db drop`, which have no default.
#[derive(Clone, Debug, Args)]
#[group(required = true, multiple = false)]
pub struct RequiredDatabaseArgs {
    /// The database.
    name: Option<String>,
    /// The same as NAME.
    #[arg(long, value_name = "NAME")]
    db: Option<String>,
}

impl RequiredDatabaseArgs {
    pub(crate) fn name(&self) -> &str {
        self.name.as_deref().or(self.db.as_deref()).unwrap_or_default()
    }
}
