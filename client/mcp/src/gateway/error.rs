//! The failures of the gateway's requests. Their text is read by a model, and names the next step.

use std::rc::Rc;

use rmcp::model::ErrorCode;
use rmcp::{ErrorData, ServiceError};
use towline_policy::RulesError;
use towline_sdk::human;

use super::SERVERS_MAX;
use super::claims::QUALIFIED;
use super::server::{Ended, sign_in_failure};
use crate::catalog::CatalogError;
use crate::handler::{InvalidArguments, message};
use crate::host::HostError;
use crate::transport::MESSAGE_MAX;

/// A rule that forbids a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Denial {
    pub(super) rule: String,
    pub(super) hint: String,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum GatewayError {
    #[error(transparent)]
    Arguments(#[from] InvalidArguments),
    #[error("`{0}` must be from 1 to {1}")]
    Range(&'static str, u64),
    #[error("the query is longer than {0} bytes; use a few keywords")]
    LongQuery(usize),
    #[error(transparent)]
    Catalog(#[from] CatalogError),
    #[error("the policy is unreadable: {0}")]
    Rules(#[from] RulesError),
    #[error("{0}")]
    Host(#[from] HostError),
    #[error("{0}")]
    Sdk(#[from] towline_sdk::Error),
    #[error("the gateway's sandbox was removed")]
    CallerRemoved,
    #[error("denied by rule `{}`. Only a person can change that: {}", .0.rule, .0.hint)]
    Denied(Denial),
    #[error("the catalog has no server `{}`; `find` searches it", human::excerpt(.0))]
    NoServer(String),
    #[error("`{}` has no tool `{}`; `describe` lists its tools", .0, human::excerpt(.1))]
    NoTool(String, String),
    #[error("no running server offers this resource; `{QUALIFIED}SERVER/URI` names its server")]
    NoResource,
    #[error("several servers offer this resource ({0}); `{QUALIFIED}SERVER/URI` names one")]
    Ambiguous(String),
    #[error("a prompt's name is SERVER/PROMPT; `describe` lists a server's prompts")]
    PromptName,
    #[error("`{0}` does not support {1}; `describe` lists what it offers")]
    NotOffered(String, &'static str),
    #[error(
        "a service belongs to a sandbox, and this gateway has none. A person can start it with \
         `tow mcp gateway --sandbox NAME` or `tow run --mcp`"
    )]
    NoOwner,
    #[error("{SERVERS_MAX} servers are running ({0}); `release` one first")]
    TooManyServers(String),
    #[error("server `{0}` {1}")]
    Ended(String, Rc<Ended>),
    #[error("the server's answer is larger than {}; ask for less", human::bytes(MESSAGE_MAX as u64))]
    TooLarge,
    #[error("the server refused the request: {}", human::shortened(&.0.to_string(), 2000))]
    Server(Box<ServiceError>),
    #[error("the request to the remote server failed: {}", human::shortened(.0, 2000))]
    Remote(String),
    #[error("the server wants further input or runs a task, which the gateway does not support")]
    Interactive,
    #[error("the call was cancelled")]
    Cancelled,
}

impl From<GatewayError> for ErrorData {
    /// Returns the error for a request that is not a tool call. A server's own keeps its code and
    /// its message.
    fn from(error: GatewayError) -> Self {
        if let GatewayError::Server(cause) = &error
            && let ServiceError::McpError(own) = &**cause
        {
            return Self::new(own.code, message(&own.message), own.data.clone());
        }
        let code = match error {
            GatewayError::NoResource => ErrorCode::RESOURCE_NOT_FOUND,
            GatewayError::Ambiguous(_)
            | GatewayError::Denied(_)
            | GatewayError::NoServer(_)
            | GatewayError::NotOffered(..)
            | GatewayError::PromptName => ErrorCode::INVALID_PARAMS,
            _ => ErrorCode::INTERNAL_ERROR,
        };
        Self::new(code, message(error), None)
    }
}

impl From<ServiceError> for GatewayError {
    fn from(error: ServiceError) -> Self {
        match error {
            ServiceError::ResponseTooLarge { .. } => Self::TooLarge,
            ServiceError::TransportSend(cause) => match sign_in_failure(&cause) {
                Some(failure) => Self::Remote(failure.to_string()),
                None => Self::Remote(cause.error.to_string()),
            },
            error => Self::Server(Box::new(error)),
        }
    }
}
