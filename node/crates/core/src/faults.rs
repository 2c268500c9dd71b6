//! Everything that can be wrong with a node, a cluster or an app, and what follows from it.
//!
//! Each [`FaultCause`] has one row in a table: its kind and severity in the verdict and the metrics. Two more matches say
//! which causes fail `/readyz`, and which lower a voter's rank. A new fault needs a row here, and no other list.
//!
//! Scripts wait for the status to say "healthy", or to exit 0. So a cause with which the cluster serves, loses nothing and
//! can fail over is a hint: it has the severity `Ok`.

use crate::leadership::Rank;
use serde::{Deserialize, Serialize};

/// How bad a fault is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Only a hint.
    Ok,
    /// Everything works, but something needs attention or isn't known.
    Warning,
    /// A node, a replica, an app or the archive has failed.
    Degraded,
    /// The asked node can't write. Also stands for levels that this version doesn't know.
    #[serde(other)]
    Down,
}

/// The part of the system that a fault is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs, reason = "the names say it")]
pub enum FaultKind {
    Quorum,
    Replica,
    App,
    Archive,
    Protection,
    Version,
    Hint,
    /// Also stands for kinds that this version doesn't know.
    #[serde(other)]
    Node,
}

/// A check of `/readyz` that a node's own faults can fail, in the order of the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "the names are those in the response")]
pub enum ReadyCheck {
    Node,
    Member,
    Log,
    Store,
    Restore,
    Database,
    Disk,
}

/// Defines [`FaultCause`] from one row for each cause.
macro_rules! causes {
    ($($(#[$attribute:meta])* $cause:ident: $kind:ident, $severity:ident;)*) => {
        /// What is wrong. It stays the same while a fault lasts, unlike the fault's message.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(rename_all = "kebab-case")]
        pub enum FaultCause {
            $($(#[$attribute])* $cause,)*
        }

        impl FaultCause {
            /// All causes.
            pub const ALL: &[FaultCause] = &[$(FaultCause::$cause),*];

            /// The part of the system that it is about.
            pub fn kind(self) -> FaultKind {
                match self {
                    $(FaultCause::$cause => FaultKind::$kind,)*
                }
            }

            /// How bad it is. The verdict makes it a warning where another node makes up for it.
            pub fn severity(self) -> Severity {
                match self {
                    $(FaultCause::$cause => Severity::$severity,)*
                }
            }
        }
    };
}

causes! {
    /// The asked node has no cluster yet, or is out of service.
    NotServing: Quorum, Down;
    /// No quorum confirms a leader to the asked node.
    NoLeader: Quorum, Down;
    /// The cluster has fewer voters than it should.
    MissingVoters: Quorum, Degraded;
    /// A change of voters is unfinished.
    VotersChanging: Quorum, Degraded;
    /// An entry waits long for its commit.
    CommitStalled: Quorum, Degraded;
    /// One voter of a pair with a witness runs alone.
    OneCopy: Quorum, Degraded;
    /// A voter of such a pair hasn't proved that it could take over.
    WitnessNotReady: Quorum, Degraded;
    /// The archive's store can't be a witness.
    WitnessRefused: Quorum, Degraded;
    /// A node with `--ephemeral` can't confirm that the archive is still its own, and so acknowledges no commit.
    ArchiveLeaseExpired: Quorum, Down;

    /// One or more members don't respond.
    MembersDown: Node, Degraded;
    /// A member is running, but its version and this node's can't work together.
    IncompatibleVersion: Node, Degraded;
    /// A member responds, but sends no report.
    NoReport: Node, Degraded;
    /// A member has no contact with the leader.
    NoLeaderContact: Node, Degraded;
    /// Two voters can't reach each other.
    LinkCut: Node, Degraded;
    /// A member doesn't get the leader's entries in time.
    LogBehind: Node, Degraded;
    /// One of two voters slows every commit.
    VoterSlow: Node, Degraded;
    /// Every sync of a member's log is slow.
    DiskSlow: Node, Ok;
    /// Raft has stopped after a fatal error.
    RaftStopped: Node, Degraded;
    /// The node is shutting down.
    Stopping: Node, Warning;
    /// The node was removed from its cluster.
    Removed: Node, Degraded;
    /// The node has lost entries that it had acknowledged.
    RolledBack: Node, Degraded;
    /// The node is replaying its log.
    Starting: Node, Warning;
    /// The node is restoring a new cluster from its archive.
    Restoring: Node, Warning;
    /// The node refuses writes for lack of space.
    DiskFull: Node, Degraded;
    /// The log has no space for another segment, but entries still fit into the current one.
    LogCannotGrow: Node, Warning;
    /// A write to the disk doesn't finish.
    DiskStalled: Node, Degraded;
    /// Little space is left.
    DiskFilling: Node, Warning;
    /// The free space can't be measured.
    DiskUnmeasured: Node, Ok;
    /// The cluster's settings override a flag.
    IgnoredFlag: Node, Warning;
    /// The cluster refuses a node's flag as its setting. That may end with the rolling restart which changes the flags.
    RefusedFlag: Node, Ok;
    /// The receiver of `--notify` doesn't accept a message.
    NotifyFailing: Node, Ok;

    /// A replica is fenced or incomplete.
    ReplicaUnreadable: Replica, Degraded;
    /// The node doesn't know a database's state according to the log.
    ReplicaUnverified: Replica, Degraded;
    /// A replica waits for a snapshot from another node.
    ReplicaAwaited: Replica, Degraded;
    /// The node's apps can't write a database.
    ReplicaBlocked: Replica, Degraded;
    /// An app has stopped in a transaction, and keeps a replica from applying commits.
    ReplicaLagging: Replica, Warning;
    /// Replicas have different checksums at the same entry.
    ReplicasDiffer: Replica, Degraded;
    /// A different copy of a database was set aside.
    CopyKept: Replica, Warning;
    /// A long read keeps a node from freeing disk space. It may be intended, and a filling disk is a fault of its own.
    LongRead: Replica, Ok;

    /// An app runs nowhere.
    AppDown: App, Degraded;
    /// An app has failed recently, and hasn't recovered.
    AppFailing: App, Degraded;
    /// An app fails its health check.
    AppUnhealthy: App, Degraded;
    /// An app hasn't passed its health check yet.
    AppStarting: App, Warning;
    /// An app passes its health check, but never with a 2xx.
    HealthUnproven: App, Ok;
    /// An app is moving to another node.
    AppMoving: App, Warning;
    /// An app is stopped for a revert.
    AppReverting: App, Degraded;
    /// An app's last start on a standby has failed.
    AppFailedToStart: App, Degraded;
    /// An app's `quire run` was stopped on a node that expects it.
    CommandStopped: App, Degraded;
    /// A `quire run` has failed, or has vanished.
    CommandFailed: App, Degraded;
    /// A `quire run` has stopped reporting.
    CommandSilent: App, Degraded;
    /// A standby's runner doesn't match the active one.
    CommandMismatch: App, Degraded;
    /// A runner's paths differ from its app's record. An added path is only a warning.
    PathsDiffer: App, Degraded;
    /// A standby can't link a path that was added to its app, as when its own file has other content.
    ImportFailed: App, Degraded;
    /// A directory's content was set aside, because another machine had imported that directory first, or was active.
    ImportLost: App, Degraded;
    /// A `quire run` has another version than its node.
    CommandOutdated: App, Warning;
    /// A hook of `quire run` has failed.
    HookFailed: App, Degraded;
    /// Nothing listens at `--app-addr`.
    AppNotListening: App, Degraded;
    /// An app can't write its databases.
    WritesRefused: App, Degraded;
    /// The supervisor has refused a call, and the app hasn't written since.
    CallRefused: App, Ok;
    /// A path of `--db` no longer links to its replicated database.
    LinkBroken: App, Degraded;
    /// The links of `--dir` don't match the cluster's catalog.
    DirectoryOutOfSync: App, Degraded;
    /// A start can't use the present working directory or environment file, and would use the earlier one.
    StartOutdated: App, Ok;
    /// A start can use neither, or another program has the app's address.
    StartImpossible: App, Degraded;
    /// A machine keeps an earlier release after a failed move, while a failover would start the deployed one.
    ReleasePinned: App, Degraded;
    /// A standby can't forward its clients to the active machine.
    ProxyUnreachable: App, Degraded;
    /// A proxy can't accept further connections.
    ProxyAtLimit: App, Degraded;
    /// Responses or commits wait long for an app's files to be stored.
    FilesSlow: App, Degraded;
    /// An app's directories exceed the limit on inotify watches. A hint while they are merely near it.
    FewWatches: App, Warning;
    /// An app writes databases that aren't replicated.
    DatabaseUnreplicated: App, Warning;
    /// A machine can't store or restore an app's files.
    FilesFailing: App, Degraded;
    /// A file of an app isn't replicated.
    FileSkipped: App, Degraded;
    /// Files were written on a standby, so the app doesn't have them. A hint, unless a job has written them.
    StrayFiles: App, Degraded;
    /// Replicated lock files may keep an app from starting.
    LockFiles: App, Ok;
    /// An app uses a server on its own machine, whose state doesn't fail over.
    LocalServer: App, Ok;
    /// A node's directory ends with its container, although its app's paths are on a volume.
    DataDirEphemeral: App, Ok;
    /// A standby's command, workers or jobs differ from the active machine's.
    DefinitionDiffers: App, Ok;
    /// A standby lacks variables that the active machine has.
    VariablesMissing: App, Ok;
    /// A standby has other values for its variables than the running app.
    VariablesDiffer: App, Ok;
    /// A standby would start another release than the one that runs.
    ReleaseDiffers: App, Ok;
    /// A standby serves no clients, as its `--release` has passed no start.
    ReleaseUntried: App, Warning;
    /// No start of an app has passed on a standby.
    StandbyUntried: App, Ok;
    /// A job's last run has failed.
    JobFailed: App, Ok;

    /// The archive can't be written or read, or lacks commits.
    ArchiveFailing: Archive, Degraded;
    /// A database can't be restored until its new snapshot is uploaded.
    ArchiveDamaged: Archive, Degraded;
    /// The archive's files can't be listed, so missing ones would go unnoticed.
    ArchiveUnlisted: Archive, Degraded;
    /// The archive is plain, although the setting `expect-encryption` is on.
    ArchiveUnencrypted: Archive, Degraded;
    /// The store refuses to return the archive's oldest file.
    HistoryUnreadable: Archive, Warning;
    /// The leader hasn't read the archive yet.
    ArchiveUnverified: Archive, Warning;
    /// A node has `--ephemeral`, so its end loses the commits that the archive lacks.
    Ephemeral: Hint, Ok;

    /// The HTTPS certificate expires soon.
    CertificateExpiring: Protection, Warning;
    /// The HTTPS certificate has expired.
    CertificateExpired: Protection, Degraded;
    /// The expiry of the HTTPS certificate can't be read.
    CertificateUnreadable: Protection, Ok;
    /// The changed file of the certificate or of the users was rejected, so the previous one is in use.
    ReloadFailed: Protection, Ok;
    /// A member lacks the users or the HTTPS that others have.
    LessProtected: Protection, Warning;
    /// The cluster has an app, and an HTTP API that needs no credentials. Scripts wait for the level `ok` of such clusters.
    OpenApi: Protection, Ok;
    /// A node has a key, and a plain archive. The rolling restart that turns encryption on must not stall on this.
    ArchiveKeyUnused: Protection, Ok;
    /// A new archive has the key of the former one. That is right after a move, and wrong after a leak.
    ArchiveKeyKept: Protection, Ok;

    /// The members run different versions.
    MixedVersions: Version, Warning;
    /// A member lacks a SQLite extension that others load.
    ExtensionMissing: Node, Ok;
    /// Nothing is wrong.
    Hint: Hint, Ok;
    /// A cause that this version doesn't know.
    #[default]
    #[serde(other)]
    Unknown: Node, Warning;
}

impl FaultCause {
    /// The check of `/readyz` that fails while the node itself has this fault.
    pub fn ready_check(self) -> Option<ReadyCheck> {
        use FaultCause::*;
        match self {
            RaftStopped | Stopping => Some(ReadyCheck::Node),
            Removed => Some(ReadyCheck::Member),
            RolledBack => Some(ReadyCheck::Log),
            Starting => Some(ReadyCheck::Store),
            Restoring => Some(ReadyCheck::Restore),
            ReplicaUnreadable | ReplicaUnverified | ReplicaAwaited => Some(ReadyCheck::Database),
            DiskFull | DiskStalled => Some(ReadyCheck::Disk),
            // The node still serves, and a load balancer would remove every node that has the same fault.
            _ => None,
        }
    }

    /// The highest rank of a voter that has this fault.
    pub fn rank(self) -> Rank {
        use FaultCause::*;
        match self {
            Stopping => Rank::Leaving,
            DiskFull | LogCannotGrow | DiskStalled => Rank::DiskFault,
            Starting => Rank::Starting,
            // HTTP writes, snapshots, and the check of a directory's commits all need the leader's replicas.
            ReplicaUnreadable | ReplicaLagging => Rank::DatabaseFault,
            ArchiveFailing => Rank::ArchiveFault,
            _ => Rank::Fit,
        }
    }
}
