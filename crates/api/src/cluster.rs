//! Membership, leadership and backups: `/v1/cluster`.

use std::collections::BTreeMap;

use gogate_proto::v1;

use crate::{
    macros::{requests, responses},
    proto::IntoProto,
    schema::Id,
};

pub mod operations {
    use super::{Cluster, FormatHold, Leader, Member, RestoreStatus, Restored, Snapshots};
    use crate::{operation::Operation, schema::Binary};

    pub const STATUS: Operation<Cluster> = Operation::new("GET", "/v1/cluster");
    pub const ADD_MEMBER: Operation<Member> = Operation::new("POST", "/v1/cluster/members");
    pub const REMOVE_MEMBER: Operation<(), 1> = Operation::new("DELETE", "/v1/cluster/members/{id}");
    pub const PROMOTE_MEMBER: Operation<Member, 1> =
        Operation::new("POST", "/v1/cluster/members/{id}/promote");
    pub const TRANSFER_LEADER: Operation<Leader> = Operation::new("POST", "/v1/cluster/transfer-leader");
    pub const BACK_UP: Operation<Binary> = Operation::new("GET", "/v1/cluster/backup");
    pub const RESTORE: Operation<Restored> = Operation::new("POST", "/v1/cluster/restore");
    pub const RESTORE_STATUS: Operation<RestoreStatus> = Operation::new("GET", "/v1/cluster/restore");
    pub const SNAPSHOT: Operation<Snapshots> = Operation::new("POST", "/v1/cluster/snapshot");
    pub const HOLD_FORMAT: Operation<FormatHold> = Operation::new("PUT", "/v1/cluster/hold");
    pub const RELEASE_FORMAT: Operation<FormatHold> = Operation::new("DELETE", "/v1/cluster/hold");
}

requests! {
    /// A node to add to the cluster.
    pub struct NewMember <= v1::AddMemberRequest {
        /// The address of the node's peer port.
        pub address: String,
        /// The node's Raft role: `voter` (the default) or `learner`.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schemars(extend("enum" = ["voter", "learner", null]))]
        pub role: Option<String>,
    }

    /// A request to transfer leadership.
    pub struct NewLeader <= v1::TransferLeaderRequest {
        /// The id of the new leader. By default the most up-to-date node is chosen.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schemars(range(min = 1))]
        pub to: Option<u64>,
    }
}

responses! {
    pub struct Cluster => v1::ClusterStatusReply {
        /// The name of the cluster.
        pub cluster: String,
        /// The id of the leader. Null if there is no leader.
        pub leader: Option<u64>,
        pub term: u64,
        pub applied: u64,
        /// The storage format that the cluster writes.
        pub format: u8,
        pub nodes: Vec<ClusterNode>,
        /// Set if the loss of one zone would leave the cluster without a majority.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub zone_warning: Option<String>,
    }

    pub struct ClusterNode {
        #[schemars(with = "Id")]
        pub id: u64,
        pub name: String,
        #[schemars(extend("enum" = ["voter", "learner"]))]
        pub role: String,
        pub admin: String,
        pub peer: String,
        /// The node's Raft state, such as `leader` or `follower`, or `unreachable` if it does not respond.
        pub state: String,
        pub draining: bool,
        /// The number of log entries that the node is behind. Null if the node does not respond.
        pub lag: Option<u64>,
        pub config_version: Option<u64>,
        /// The parts of the current document that the node cannot run, and why.
        pub config_error: Option<String>,
        pub build: Option<String>,
        /// The newest storage format that the node supports.
        pub format: Option<u8>,
        /// Set if the node's replica has diverged from the majority since the node started. Describes the
        /// difference, and where the diverged replica is saved.
        pub difference: Option<String>,
        /// Omitted if the node has no zone or does not respond.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub zone: Option<String>,
    }

    /// A node that was added or promoted.
    pub struct Member => v1::Member {
        #[schemars(with = "Id")]
        pub id: u64,
        pub name: Option<String>,
        #[schemars(extend("enum" = ["voter", "learner", null]))]
        pub role: Option<String>,
        pub peer: Option<String>,
    }

    pub struct Leader => v1::TransferLeaderReply {
        #[schemars(with = "Id")]
        pub leader: u64,
    }

    pub struct Snapshots {
        /// The index of each node's snapshot, or null if the node took none.
        pub nodes: BTreeMap<String, Option<u64>>,
    }

    pub struct FormatHold {
        /// For each node, whether it carried out the request to block or allow storage format upgrades. False
        /// if the node does not respond or is too old to support the request.
        pub nodes: BTreeMap<String, bool>,
    }

    /// The contents of a restored backup.
    pub struct Restored {
        pub index: u64,
        pub instances: usize,
        pub versions: usize,
        /// The current version of the document.
        pub version: u64,
        /// The activation status of the restored gateway document on each node. Activation can fail, because
        /// a backup does not include the files that the document references.
        pub nodes: BTreeMap<String, String>,
        /// The access that the backup grants, and that stays withdrawn because this cluster has withdrawn it.
        pub kept: Vec<KeptWithdrawals>,
        /// Descriptions of what the restore removes, and of the access that it may give back.
        pub warnings: Vec<String>,
    }

    /// The progress of a restore that was sent to this node.
    pub struct RestoreStatus {
        pub running: bool,
        /// The number of parts that the cluster has committed.
        pub committed_parts: u64,
        /// The number of parts of the backup, or 0 while the node receives and checks the file.
        pub parts: u64,
    }

    /// The withdrawals of one kind that a restore has kept.
    pub struct KeptWithdrawals {
        /// One of `revoked_keys`, `shortened_keys`, `disabled_consumers`, `deleted_consumers`, `bans`,
        /// `replaced_secrets` and `deleted_secrets`.
        pub kind: String,
        pub count: u64,
        /// The names of the first 20.
        pub examples: Vec<String>,
    }
}

/// The request header with which a client accepts a backup in the compact encoding, which older commands cannot read.
pub const COMPACT_BACKUP_HEADER: &str = "x-gogate-compact";

/// The request header that makes the timeout of a restore start again whenever the restore progresses.
pub const EXTEND_TIMEOUT_HEADER: &str = "x-gogate-extend-timeout";

/// Formats the names of the first of `count` items as `a, b and 3 more`.
#[must_use]
pub fn list_examples(count: u64, examples: &[String]) -> String {
    match count.saturating_sub(examples.len() as u64) {
        0 => examples.join(", "),
        more => format!("{} and {more} more", examples.join(", ")),
    }
}

/// Written by hand, because the gRPC message has no `config_error` and `difference` fields.
impl IntoProto<v1::ClusterNode> for ClusterNode {
    fn into_proto(self) -> v1::ClusterNode {
        let Self { id, name, role, admin, peer, state, draining, lag, config_version, build, .. } = self;
        let (format, zone) = (self.format.into_proto(), self.zone);
        v1::ClusterNode {
            id,
            name,
            role,
            admin,
            peer,
            state,
            draining,
            lag,
            config_version,
            build,
            format,
            zone,
        }
    }
}
