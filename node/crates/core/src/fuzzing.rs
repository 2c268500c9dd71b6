//! Private items that the fuzz targets (`fuzz/`) need.

/// The number of bytes before the body of an encoded transaction command.
pub const TRANSACTION_PREFIX: usize = crate::command::TRANSACTION_PREFIX;
