//! A database's files.

pub mod creation;
pub mod export;
pub mod feed_watermark;
pub mod growth;
pub mod incoming;
pub mod side_file;
pub mod stamp;
pub mod wal;

use super::DbError;
