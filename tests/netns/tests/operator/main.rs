//! What an operator does: installs, updates, examines, monitors and removes weave.

mod check;
mod doctor;
mod firewalls;
mod flow_readers;
mod installation;
mod joining;
mod locked_files;
mod locked_mesh;
mod lost_node;
mod mesh_settings;
mod nodes;
mod optimised_build;
mod other_programs;
mod platforms;
mod prometheus;
mod readme;
mod releases;
mod robustness;
mod setting_sources;
mod shared_settings;
mod systemd;
mod trace;
mod tutorial;
mod ui;
mod upkeep;
mod weave_net_cleanup;
