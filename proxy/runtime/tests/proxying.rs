//! Integration tests of the whole proxy over real sockets, with a configuration, downstream clients and upstream
//! servers.

mod proxying {
    pub mod circuit_breaking;
    pub mod configuration;
    pub mod discovery;
    pub mod dns;
    pub mod http2;
    pub mod identity;
    pub mod load_balancing;
    pub mod network;
    pub mod pools;
    pub mod requests;
    pub mod retries;
    pub mod stalls;
    pub mod support;
    pub mod telemetry;
    pub mod tls;
    pub mod transport;
}
