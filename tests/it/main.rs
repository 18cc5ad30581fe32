//! The cross-crate tests, in one binary. They use real processes, real sockets and the bundled model.
//!
//! Each module covers one user-facing guarantee. The tests assert no timings: every wait ends with an event, and
//! timeouts only guard against hangs. Tests that start processes take turns: a few at a time (`support::turn`), or
//! alone where load could change the result (`support::exclusive_turn`).
//!
//! Other systems skip the tests that need Linux or a Unix shell, which leaves some helpers unused.

#![cfg_attr(not(target_os = "linux"), allow(dead_code, unused_imports))]

mod adapters;
mod agents;
mod ahead;
mod bad_input;
mod browser;
mod cache_commands;
mod chats;
mod checkpoints;
mod commands;
mod concurrent_commands;
mod context;
mod convergence;
mod copies;
mod decoders;
mod defaults;
mod dense;
mod disk_cache;
mod disk_replicas;
mod downloads;
mod earlier_plans;
mod embeddings;
mod encoder_sources;
mod entry_failover;
mod executors;
mod failover;
mod families;
mod foreground;
mod frameworks;
mod full_disk;
mod gate;
mod gguf;
mod golden;
mod gpu_budget;
mod gpu_faults;
mod history;
mod hostile;
mod http_client;
mod https;
mod hub;
mod images;
mod import;
#[cfg(target_os = "linux")]
mod interfaces;
mod keys;
mod killed_tools;
#[cfg(target_os = "linux")]
mod laboratory;
mod ladder;
#[cfg(unix)]
mod launch;
mod lifecycle;
mod local_mode;
mod log_history;
mod lossy;
mod main_job;
mod main_job_proof;
#[cfg(target_os = "linux")]
mod manual;
mod many_experts;
mod membership;
mod memory;
mod model_commands;
mod model_removal;
mod model_update;
mod models;
mod moving;
mod mtp;
mod multicast;
mod nat;
mod ollama;
mod open_replies;
mod outside_files;
mod page;
mod paging;
mod partition;
#[cfg(unix)]
mod paths;
mod perception;
mod planning;
mod policies;
#[cfg(target_os = "linux")]
mod power_cut;
mod precision;
mod predictions;
mod predictor;
mod prefill;
mod prefix_routing;
mod pressure;
mod private_log;
mod progress;
mod promises;
mod published_files;
mod pull;
mod recovery;
mod removal;
mod roles;
mod rounded_stages;
mod routes;
mod safe_updates;
mod schemas;
mod serve_first;
mod settings;
mod several_gpus;
mod shared_matmuls;
#[cfg(target_os = "linux")]
mod short_calls;
mod shutdown;
mod small_disks;
mod speculation;
mod staged_tools;
mod stages;
mod storage;
mod stored_copies;
mod strangers;
mod support;
#[cfg(unix)]
mod text;
#[cfg(target_os = "linux")]
mod threads;
mod tidy;
mod tour;
mod traffic;
mod training;
mod training_stages;
mod unread;
mod upgrade;
mod values;
mod verified_pulls;
mod votes;
mod weights;
mod wire;
