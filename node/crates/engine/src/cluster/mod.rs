//! Requests between the nodes of a cluster, apart from Raft itself: those that only the leader can serve, and the first
//! contact of nodes that start or join a cluster. They are sent as JSON over Raft's mutually authenticated connections.
//!
//! | module | purpose |
//! |---|---|
//! | `message` | the requests and responses |
//! | `client` | sends requests to the leader, or to another node |
//! | [`serve`] | handles requests on this node |
//! | [`lifecycle`] | runs the state machine that takes a node into its cluster |
//! | `discovery` | finds the nodes that `--join` names |
//! | [`membership`] | on the leader: members join, move and are removed |
//! | `fitness` | how fit this node and the other voters are to lead |
//! | [`handover`] | on the leader: transfers the leadership between transactions |
//! | [`catalog`] | the cluster's databases: created, opened, dropped, verified |
//! | [`catch_up`] | when a node has everything that is committed |
//! | `settings` | the settings that all nodes share |
//! | [`claims`] | apps that run on one node at a time |
//! | [`apps`], [`moves`] | the records of the apps that should run; `quire app move` |
//! | [`leases`] | leases and proposals, for the writers of this node |
//! | `holders` | a new leader lets the writers that had leases go first |
//! | `replacement` | on the leader: a node with a new disk replaces its old member |
//! | `rotation` | all members get a new cluster key |
//! | `names` | the members' names |
//! | `clocks` | the median time of all voters' clocks |
//! | `report` | the progress of a node's databases, for the status of the cluster |
//! | [`sampler`] | polls the members' counters, for the console's plots |
//! | `outcome` | finds the outcome of a transaction |
//! | `vote_lending` | one of two voters lends its vote before it stops |
//! | [`voters`] | the intended number of voters |
//! | `announce` | a node's requests about its own entry in the membership |

pub(crate) mod announce;
pub mod apps;
pub mod catalog;
pub mod catch_up;
pub mod claims;
mod client;
pub mod clocks;
mod discovery;
pub(crate) mod fitness;
pub mod handover;
pub(crate) mod holders;
pub mod leases;
pub mod lifecycle;
pub mod membership;
mod message;
pub mod moves;
pub mod names;
pub mod outcome;
mod replacement;
pub mod report;
pub mod rotation;
pub mod sampler;
pub mod serve;
pub mod settings;
pub mod vote_lending;
pub mod voters;

pub use client::LeaderError;
pub use client::{call, call_leader, read_index};
pub use message::{PeerRequest, PeerResponse};
