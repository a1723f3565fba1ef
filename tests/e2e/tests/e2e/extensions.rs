//! The node's extension points, with Debian's CNI plugins and OCI runtimes.

mod cpu_manager;
mod cri;
mod custom_dns;
mod failover;
mod host_paths;
mod lab;
mod primary_network;
mod runtimes;
mod secondary_networks;
