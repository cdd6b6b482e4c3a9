//! Clusters of real processes: what users are promised, also when replicas are killed, paused or wiped, or get bad
//! input.
//!
//! Every test starts its own cluster and waits for conditions. If it fails, the data and the logs are kept, and their
//! path is printed.

mod access;
mod admin;
mod backup;
mod bad_input;
mod bench;
mod blobs;
mod bucket;
mod changes;
mod clients;
mod connections;
mod consistency;
mod console;
mod data_directory;
mod deferred;
mod demo;
mod escalation;
mod examples;
mod failures;
mod history;
mod hostile_peer;
mod hrana;
mod http2;
mod isolation;
mod large;
mod lifecycle;
mod lists;
mod login;
mod media;
mod media_bucket;
mod membership;
mod migrations;
mod old_disk;
mod operations;
#[cfg(debug_assertions)]
mod poison;
mod readers;
mod regression;
mod releases;
mod repair;
mod schema;
mod scripts;
mod shapes;
mod shares;
mod shell;
mod sinks;
mod slow;
mod supervised;
mod tls;
mod transactions;
mod upgrade;
mod websocket;
