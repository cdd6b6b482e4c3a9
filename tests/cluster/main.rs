//! End-to-end tests against clusters of real processes, including replicas that are killed, paused or wiped.
//!
//! Each test starts its own cluster and polls for conditions. On failure, the data and logs are preserved and their
//! path is printed.

mod api {
    pub mod bad_input;
    pub mod changes;
    pub mod client_functions;
    pub mod connection_state;
    pub mod console;
    pub mod copies;
    pub mod databases;
    pub mod differences;
    pub mod functions;
    pub mod hrana;
    pub mod http2;
    mod interleavings;
    pub mod locks;
    pub mod media;
    mod optimize;
    pub mod positions;
    pub mod readers;
    mod retries;
    pub mod sessions;
    pub mod shapes;
    pub mod sinks;
    mod time_zones;
    pub mod transactions;
    pub mod uploads;
    pub mod websocket;
}

mod backup {
    pub mod archive;
    pub mod branches;
    pub mod continuous;
    pub mod media_bucket;
}

mod cli {
    pub mod bench;
    pub mod clients;
    pub mod demo;
    pub mod dumps;
    pub mod examples;
    pub mod import;
    pub mod journals;
    pub mod link;
    pub mod login;
    pub mod migrate;
    pub mod run;
    pub mod scripts;
    pub mod shell;
}

mod limits {
    pub mod connections;
    pub mod fair_share;
    pub mod isolation;
    pub mod large_files;
    pub mod lists;
    pub mod logged_writes;
    pub mod operator;
    pub mod quotas;
    pub mod sizes;
    pub mod slow_queries;
    pub mod statistics;
}

mod operations {
    pub mod admin;
    pub mod alerts;
    pub mod data_directory;
    pub mod diagnostics;
    pub mod erasure;
    pub mod history;
    pub mod lifecycle;
    pub mod shutdown;
    pub mod sqlite_versions;
    pub mod supervised;
    pub mod upgrade;
}

mod recovery {
    pub mod copies;
    pub mod free_space;
    pub mod health;
    pub mod losses;
    pub mod lost_commits;
    #[cfg(debug_assertions)]
    pub mod poison;
    pub mod repair;
    pub mod second_cluster;
    pub mod stale_disk;
    pub mod streams;
    pub mod stuck_database;
}

mod replication {
    pub mod blobs;
    pub mod catch_up;
    pub mod consistency;
    pub mod deferred;
    pub mod failures;
    pub mod identity;
    pub mod membership;
    pub mod migrations;
    pub mod read_replicas;
}

mod security {
    pub mod access;
    pub mod escalation;
    pub mod hostile_peer;
    pub mod initial_admin;
    pub mod tenant_tokens;
    pub mod tls;
}
