//! From node/src/db.

#[path = "../../node/src/db/error.rs"]
mod error;
#[path = "../../node/src/db/storage/incoming.rs"]
pub mod incoming;
#[path = "../../node/src/db/schema.rs"]
pub mod schema;
#[path = "../../node/src/db/storage/side_file.rs"]
pub mod side_file;
#[path = "../../node/src/db/storage/stamp.rs"]
pub mod stamp;

pub use error::DbError;
