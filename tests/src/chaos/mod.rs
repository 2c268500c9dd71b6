//! Chaos: real nodes and real apps, faults of every kind at the same time, and the proof that what was promised holds.
//!
//! One seed gives the schedule of faults ([`plan`]) and what each client does ([`workload`]). The nodes ([`nodes`]) live in
//! a network of our own ([`net`], [`links`]), on disks and by clocks that obey a preloaded library ([`disk`]). The
//! clients ([`clients`], [`http_client`]) use the VFS and HTTP together and record what they did ([`history`]); the nemesis
//! ([`nemesis`]) injects the faults; [`run`] ends with all healed, and has the history checked ([`check`]).
//!
//! The nemesis also corrupts a node's [`files`]. The [`idle`] database, which no client writes, shows what that leaves behind.
//!
//! [`archive`] restores states of the past in the end, from a [`store`] that failed at times. [`feed`] has copied a database from its changes.
//!
//! [`single`] is a run of its own, for an app that runs on one node at a time. So is [`wipes`], which loses disks.
//!
//! How to run it for long: docs/testing.md.

pub mod archive;
pub mod check;
pub mod clients;
pub mod disk;
pub mod feed;
pub mod files;
pub mod history;
pub mod http_client;
pub mod idle;
pub mod links;
pub mod nemesis;
pub mod net;
pub mod nodes;
pub mod plan;
pub mod run;
pub mod single;
pub mod store;
pub mod tally;
pub mod tun;
pub mod wipes;
pub mod workload;
