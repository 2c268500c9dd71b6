//! Requests between the nodes of a cluster, apart from Raft itself: those that only the leader can serve, and the first
//! contact of nodes that start or join a cluster. They are sent as JSON over Raft's mutually authenticated connections.
//!
//! Each module imports only from the rows below its own.
//!
//! | module | purpose |
//! |---|---|
//! | [`serve`] | handles requests on this node |
//! | `vote_lending` | one of two voters lends its vote before it stops |
//! | [`lifecycle`] | runs the state machine that takes a node into its cluster |
//! | `announce` | a node's requests about its own entry in the membership |
//! | [`membership`] | on the leader: members join, move, and are removed or replaced |
//! | [`handover`] | on the leader: transfers the leadership between transactions |
//! | `fitness` | how fit this node and the other voters are to lead |
//! | `clocks` | the median time of all voters' clocks |
//! | `discovery` | finds the nodes that `--join` names |
//! | `rotation` | all members get a new cluster key |
//! | `settings` | the settings that all nodes share |
//! | `archive_key` | on the leader: checks the members' keys for an encrypted archive |
//! | `pair` | on the leader: what the setting `witness` adds to changes of the membership |
//! | `admission` | why the leader doesn't admit a node, or gives it no vote |
//! | [`voters`] | the intended number of voters |
//! | [`catalog`] | the cluster's databases: created, opened, dropped, verified |
//! | `outcome` | finds the outcome of a transaction |
//! | [`leases`] | leases and proposals, for the writers of this node |
//! | `holders` | a new leader lets the writers that had leases go first |
//! | [`apps`] | the apps' records, claims and moves |
//! | [`reachability`] | when a member is down |
//! | `names` | the members' names |
//! | `report` | the progress of a node's databases, for the status of the cluster |
//! | [`sampler`] | polls the members' counters, for the console's plots |
//! | [`catch_up`] | when a node has everything that is committed |
//! | [`probe`] | tests whether full-size packets reach a member |
//! | `client` | sends requests to the leader, or to another node |
//! | `message` | the requests and responses |

mod admission;
pub(crate) mod announce;
pub mod apps;
mod archive_key;
pub mod catalog;
pub mod catch_up;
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
pub mod names;
pub mod outcome;
pub(crate) mod pair;
pub mod probe;
pub mod reachability;
pub mod report;
pub mod rotation;
pub mod sampler;
pub mod serve;
pub mod settings;
pub mod vote_lending;
pub mod voters;

pub use client::LeaderError;
pub use client::{call, call_leader, read_index};
pub(crate) use message::nonce;
pub use message::{AppRequest, LeaseHolder, PeerRequest, PeerResponse};
