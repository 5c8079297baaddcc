//! Published sites: `/v1/sites`.

use crate::macros::{requests, responses};

pub mod operations {
    use super::{MissingContents, Site};
    use crate::operation::Operation;

    pub const LIST: Operation<Vec<Site>> = Operation::new("GET", "/v1/sites");
    pub const FIND_MISSING: Operation<MissingContents, 1> =
        Operation::new("POST", "/v1/sites/{name}/missing");
    pub const UPLOAD: Operation<(), 1> = Operation::new("POST", "/v1/sites/{name}/contents");
    pub const PUBLISH: Operation<Site, 1> = Operation::new("PUT", "/v1/sites/{name}");
    pub const ROLL_BACK: Operation<Site, 1> = Operation::new("POST", "/v1/sites/{name}/rollback");
    pub const DELETE: Operation<(), 1> = Operation::new("DELETE", "/v1/sites/{name}");
}

requests! {
    /// The files of one version of a site.
    #[derive(serde::Deserialize)]
    pub struct SiteManifest {
        pub files: Vec<SiteFile>,
    }

    #[derive(serde::Deserialize)]
    pub struct SiteFile {
        /// The path below the site's root, without a leading slash.
        pub path: String,
        /// The SHA-256 hash of the content, in hexadecimal.
        pub sha256: String,
        pub size: u64,
    }
}

responses! {
    /// A published site.
    pub struct Site => v1::Site {
        pub name: String,
        /// The part of the gateway document to which the site belongs.
        pub part: String,
        /// The version that is served, or 0 if the first publication has not finished.
        pub version: u64,
        /// The stored versions, newest first.
        pub versions: Vec<SiteVersion>,
        /// The nodes that are still copying an unfinished publication. They are listed only with `progress`.
        pub copying: Vec<SiteCopy>,
    }

    /// The progress of one node that copies the files of a site.
    pub struct SiteCopy => v1::SiteCopy {
        pub node: String,
        pub fetched_bytes: u64,
    }

    pub struct SiteVersion => v1::SiteVersion {
        pub version: u64,
        pub files: u64,
        /// The total size of the files in bytes.
        pub size: u64,
        #[schemars(extend("format" = "date-time"))]
        pub at: String,
        pub by: String,
        /// Whether no node has the version's files, so that a rollback to the version is refused.
        pub lost: bool,
    }

    pub struct MissingContents {
        /// The SHA-256 hashes of the contents that must be uploaded to this node.
        pub missing: Vec<String>,
        /// Advice about files of the manifest that the site's routes will not use, and about removed files that stay available.
        pub hints: Vec<String>,
    }
}
