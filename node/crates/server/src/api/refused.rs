//! Converts errors to HTTP responses.

use super::error;
use crate::backup::import::ImportOptionError;
use crate::sql::params::ParamError;
use crate::sql::service::InvalidCall;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use quire_node_archive::ArchiveError;
use quire_node_engine::cluster::LeaderError;
use quire_node_engine::cluster::catalog::OpenError;
use quire_node_engine::node::archived::HistoryError;
use quire_node_load::LoadError;
use tokio::task::JoinError;

/// Status and reason of a refusal. A plain string converts to status 400.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{1}")]
pub(crate) struct Refused(pub StatusCode, pub String);

/// A handler's result.
pub(super) type HttpResult = Result<Response, Refused>;

impl Refused {
    /// The request may succeed later, or on another node.
    pub(super) fn unavailable(why: impl Into<String>) -> Refused {
        Refused(StatusCode::SERVICE_UNAVAILABLE, why.into())
    }
}

impl IntoResponse for Refused {
    fn into_response(self) -> Response {
        error(self.0, &self.1)
    }
}

impl From<String> for Refused {
    fn from(why: String) -> Refused {
        Refused(StatusCode::BAD_REQUEST, why)
    }
}

impl From<&str> for Refused {
    fn from(why: &str) -> Refused {
        why.to_owned().into()
    }
}

impl From<ParamError> for Refused {
    fn from(error: ParamError) -> Refused {
        error.to_string().into()
    }
}

impl From<InvalidCall> for Refused {
    fn from(error: InvalidCall) -> Refused {
        Refused(StatusCode::from_u16(error.status()).unwrap_or(StatusCode::BAD_REQUEST), error.to_string())
    }
}

impl From<ImportOptionError> for Refused {
    fn from(error: ImportOptionError) -> Refused {
        error.to_string().into()
    }
}

impl From<LeaderError> for Refused {
    fn from(error: LeaderError) -> Refused {
        match error {
            LeaderError::Refused(why) => why.into(),
            LeaderError::Unavailable(why) => Refused::unavailable(why),
        }
    }
}

impl From<LoadError> for Refused {
    fn from(error: LoadError) -> Refused {
        let code = match &error {
            LoadError::Empty
            | LoadError::Foreign(_)
            | LoadError::Corrupt(_)
            | LoadError::Reordered(_)
            | LoadError::Script(_)
            | LoadError::Protected(_)
            | LoadError::Rows(_) => StatusCode::BAD_REQUEST,
            LoadError::NotEmpty(_) => StatusCode::CONFLICT,
            LoadError::Stopped(_) => StatusCode::REQUEST_TIMEOUT,
            LoadError::NoSpace { .. } => StatusCode::INSUFFICIENT_STORAGE,
            LoadError::Refused(_) | LoadError::Database(_) => StatusCode::SERVICE_UNAVAILABLE,
            LoadError::Unknown(_) => StatusCode::GATEWAY_TIMEOUT,
            LoadError::Io(_) | LoadError::Sqlite { .. } => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Refused(code, error.to_string())
    }
}

impl From<OpenError> for Refused {
    fn from(error: OpenError) -> Refused {
        let code = match error {
            OpenError::NotFound(_) | OpenError::Invalid(_) => StatusCode::BAD_REQUEST,
            OpenError::Unavailable(_) | OpenError::Comparing(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Refused(code, error.to_string())
    }
}

impl From<ArchiveError> for Refused {
    fn from(error: ArchiveError) -> Refused {
        HistoryError::Archive(error).into()
    }
}

impl From<HistoryError> for Refused {
    fn from(error: HistoryError) -> Refused {
        let code = if error.is_absent() { StatusCode::NOT_FOUND } else { StatusCode::SERVICE_UNAVAILABLE };
        Refused(code, error.to_string())
    }
}

impl From<JoinError> for Refused {
    fn from(_: JoinError) -> Refused {
        Refused(StatusCode::INTERNAL_SERVER_ERROR, "the request failed; see the node's log".into())
    }
}
