//! Generates sidecar listeners (LDS): `virtualOutbound`, `virtualInbound`, and one listener per service address. The
//! per-service listeners bind no socket; `virtualOutbound` hands connections off to them.

mod chain;
mod connection;
mod inbound;
mod outbound;
mod service_port;
mod tcp;

use crate::dual_stack::IpFamilies;
use crate::listener_class::ListenerClass;
use crate::proto::{address, boolean, core, duration, extensions, listener as pb};
use crate::resource::Resource;
use crate::telemetry::Settings;
use crate::validate;
use crate::view::View;
use crate::workload::Workload;

pub use chain::{Chain, listener_filters};
pub use connection::{ManagerOptions, Routes, manager};
pub use inbound::inbound;
pub use outbound::{outbound, route_names};
pub use tcp::{single, to_route_backends, weighted};

pub const VIRTUAL_OUTBOUND: &str = "virtualOutbound";
pub const VIRTUAL_INBOUND: &str = "virtualInbound";
pub const OUTBOUND_PORT: u32 = 15001;
pub const INBOUND_PORT: u32 = 15006;
/// The application protocols that the HTTP inspector reports for plaintext HTTP/1 and HTTP/2.
pub const PLAIN_HTTP: [&str; 3] = ["http/1.0", "http/1.1", "h2c"];
/// How long protocol detection waits for a client's first bytes before treating the connection as TCP. Protocols in
/// which the server speaks first are delayed by this time, and an HTTP client that takes longer to send its request
/// gets no HTTP routing. 500 ms is long enough for a client on a busy machine to start sending, and short enough that
/// users do not notice the delay.
const DETECTION_TIMEOUT_MS: u64 = 500;

/// Finalizes listeners: binds them in the workload's IP families, applies Telemetry settings, and removes parts that a
/// proxy would reject.
pub fn finish(
    view: &View,
    workload: &Workload,
    class: ListenerClass,
    listeners: Vec<pb::Listener>,
) -> Vec<Resource> {
    let telemetry = Settings::of(view, workload, class);
    let families = IpFamilies::of(view, workload);
    let finished = listeners.into_iter().map(|mut listener| {
        families.bind_all_families(&mut listener);
        if let Some(telemetry) = &telemetry {
            telemetry.apply_to(&mut listener);
        }
        view.validation_cache
            .resource(listener.name.clone(), listener, validate::repair_listener)
    });
    finished.collect()
}

/// Returns a listener name: `ADDRESS_PORT`.
pub fn name(bind: &str, port: u32) -> String {
    format!("{bind}_{port}")
}

/// Returns the protocol detection timeout.
pub(crate) fn detection_timeout(
    mesh: &crate::mesh_config::MeshConfig,
) -> Option<crate::proto::protobuf::Duration> {
    let configured = mesh
        .protocol_detection_timeout
        .map(std::time::Duration::from);
    duration(configured.unwrap_or(std::time::Duration::from_millis(DETECTION_TIMEOUT_MS)))
}

fn base(name: &str, bind: &str, port: u32, direction: core::TrafficDirection) -> pb::Listener {
    pb::Listener {
        name: name.to_owned(),
        address: Some(address(bind, port)),
        traffic_direction: direction as i32,
        continue_on_listener_filters_timeout: true,
        ..pb::Listener::default()
    }
}

fn listener_filter<M: prost::Message + prost::Name>(name: &str, config: &M) -> pb::ListenerFilter {
    pb::ListenerFilter {
        name: name.to_owned(),
        config_type: Some(pb::listener_filter::ConfigType::TypedConfig(
            trireme_proxy_xds::pack(config),
        )),
        ..pb::ListenerFilter::default()
    }
}

pub fn tls_inspector() -> pb::ListenerFilter {
    use extensions::filters::listener::tls_inspector::v3::TlsInspector;
    listener_filter(
        "envoy.filters.listener.tls_inspector",
        &TlsInspector::default(),
    )
}

/// Returns the filter that takes the client's address from a PROXY protocol header, which it requires.
pub fn proxy_protocol() -> pb::ListenerFilter {
    use extensions::filters::listener::proxy_protocol::v3::ProxyProtocol;
    listener_filter(
        "envoy.filters.listener.proxy_protocol",
        &ProxyProtocol::default(),
    )
}

fn http_inspector() -> pb::ListenerFilter {
    use extensions::filters::listener::http_inspector::v3::HttpInspector;
    listener_filter(
        "envoy.filters.listener.http_inspector",
        &HttpInspector::default(),
    )
}

fn original_destination() -> pb::ListenerFilter {
    use extensions::filters::listener::original_dst::v3::OriginalDst;
    listener_filter(
        "envoy.filters.listener.original_dst",
        &OriginalDst::default(),
    )
}

/// Makes the listener virtual: it does not bind a socket, and only receives connections that the sidecar's
/// `virtualOutbound` listener hands off to it.
fn unbound(listener: &mut pb::Listener) {
    listener.bind_to_port = boolean(false);
}
