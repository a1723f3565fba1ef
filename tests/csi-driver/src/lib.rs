//! CSI node driver for tests. It implements the real protocol, and its volumes are bind-mounted directories or loop
//! devices.
//!
//! The call log and injected faults are files in the driver's directory, so a test can reach them wherever the driver
//! runs:
//!
//! ```text
//! volumes/<handle>/    volume content: files, or `disk` for a block device
//! sizes/<handle>       size in bytes to which the volume was expanded
//! calls                received calls, one per line
//! orders/<call>        `wait`: block until this file is removed; other text: fail with that message
//! registered           registration result: `yes`, or the error
//! ```

mod disk;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use tokio::net::UnixListener;
use tonic::codegen::{Service, http};
use tonic::{Request, Response, Status};
use trireme_proto::csi::node_server::{Node, NodeServer};
use trireme_proto::csi::node_service_capability::rpc::Type as Ability;
use trireme_proto::csi::node_service_capability::{Rpc, Type};
use trireme_proto::csi::volume_capability::AccessType;
use trireme_proto::csi::{
    NodeExpandVolumeRequest, NodeExpandVolumeResponse, NodeGetCapabilitiesRequest,
    NodeGetCapabilitiesResponse, NodeGetInfoRequest, NodeGetInfoResponse, NodePublishVolumeRequest,
    NodePublishVolumeResponse, NodeServiceCapability, NodeStageVolumeRequest,
    NodeStageVolumeResponse, NodeUnpublishVolumeRequest, NodeUnpublishVolumeResponse,
    NodeUnstageVolumeRequest, NodeUnstageVolumeResponse, Topology, VolumeCapability,
};
use trireme_proto::registration::registration_server::{Registration, RegistrationServer};
use trireme_proto::registration::{
    InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse,
};

/// The kubelet directory as it appears in CSI requests.
const KUBELET: &str = "/var/lib/kubelet";
/// A test can block a CSI call by creating a fault file that contains `wait`. The blocked call checks at this interval
/// whether the file has been removed.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// One driver instance on one node.
#[derive(Clone, Debug)]
pub struct Driver {
    name: String,
    node: String,
    /// Path at which this process sees the node's `/var/lib/kubelet`.
    kubelet: PathBuf,
}

/// A Unix socket listener that removes its socket file when dropped.
struct Listener {
    listener: UnixListener,
    path: PathBuf,
}

impl Listener {
    fn bind(path: PathBuf) -> Result<Listener> {
        std::fs::create_dir_all(
            path.parent()
                .context("socket path has no parent directory")?,
        )?;
        // Remove a stale socket left by a killed process.
        let _ = std::fs::remove_file(&path);
        let listener = UnixListener::bind(&path).with_context(|| path.display().to_string())?;
        Ok(Listener { listener, path })
    }

    async fn serve<S>(&self, service: S)
    where
        S: Service<
                http::Request<Incoming>,
                Response = http::Response<tonic::body::Body>,
                Error = !,
            > + Clone
            + Send
            + 'static,
        S::Future: Send + 'static,
    {
        while let Ok((stream, _)) = self.listener.accept().await {
            let service = service.clone();
            tokio::spawn(async move {
                let handler = service_fn(move |request| service.clone().call(request));
                let _ = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
                    .serve_connection(TokioIo::new(stream), handler)
                    .await;
            });
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

impl Driver {
    pub fn new(name: &str, node: &str, kubelet: impl Into<PathBuf>) -> Driver {
        Driver {
            name: name.to_owned(),
            node: node.to_owned(),
            kubelet: kubelet.into(),
        }
    }

    /// Returns the driver's plugin directory.
    pub fn plugin_dir(&self) -> PathBuf {
        self.kubelet.join("plugins").join(&self.name)
    }

    /// Registers with the node and serves CSI requests until the future is dropped.
    pub async fn serve(self) -> Result<()> {
        for folder in ["volumes", "sizes", "orders"] {
            std::fs::create_dir_all(self.plugin_dir().join(folder))?;
        }
        let csi_listener = Listener::bind(self.plugin_dir().join("csi.sock"))?;
        let registry = self.kubelet.join("plugins_registry");
        let registration = Listener::bind(registry.join(format!("{}-reg.sock", self.name)))?;
        tokio::join!(
            csi_listener.serve(NodeServer::new(self.clone())),
            registration.serve(RegistrationServer::new(self))
        );
        Ok(())
    }

    fn local_path(&self, path: &str) -> PathBuf {
        match Path::new(path).strip_prefix(KUBELET) {
            Ok(relative) => self.kubelet.join(relative),
            Err(_) => PathBuf::from(path),
        }
    }

    /// Appends a CSI call to the `calls` log file. If a test has created a fault file for this call in `orders/`,
    /// blocks or fails the call as that file specifies.
    async fn record_call(&self, call: &str, details: &str) -> Result<(), Status> {
        let write = || {
            let path = self.plugin_dir().join("calls");
            let mut calls = File::options().create(true).append(true).open(path)?;
            // Use a single write, so that lines of concurrent calls do not interleave.
            calls.write_all(format!("{call} {details}\n").as_bytes())
        };
        write().map_err(internal_error)?;
        let fault_file = self.plugin_dir().join("orders").join(call);
        while let Ok(fault) = std::fs::read_to_string(&fault_file) {
            match fault.trim() {
                "wait" => tokio::time::sleep(POLL_INTERVAL).await,
                message => return Err(Status::internal(message)),
            }
        }
        Ok(())
    }
}

fn internal_error(error: io::Error) -> Status {
    Status::internal(error.to_string())
}

fn is_block(capability: Option<&VolumeCapability>) -> bool {
    let access = capability.and_then(|it| it.access_type.as_ref());
    matches!(access, Some(AccessType::Block(_)))
}

fn describe_volume(handle: &str, context: &BTreeMap<String, String>) -> String {
    let context = context
        .iter()
        .map(|(name, value)| format!(" {name}={value}"));
    format!("{handle}{}", context.collect::<String>())
}

fn is_mounted(path: &Path) -> io::Result<bool> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo")?;
    let mut points = mounts.lines().filter_map(|line| line.split(' ').nth(4));
    Ok(points.any(|point| Path::new(point) == path))
}

fn bind(source: &Path, target: &Path, read_only: bool) -> io::Result<()> {
    std::fs::create_dir_all(source)?;
    std::fs::create_dir_all(target)?;
    if is_mounted(target)? {
        return Ok(());
    }
    let none = None::<&str>;
    mount(Some(source), target, none, MsFlags::MS_BIND, none)?;
    if read_only {
        let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
        mount(none, target, none, flags, none)?;
    }
    Ok(())
}

fn unbind(target: &Path) -> io::Result<()> {
    while is_mounted(target)? {
        umount2(target, MntFlags::empty())?;
    }
    Ok(())
}

#[tonic::async_trait]
impl Node for Driver {
    async fn node_stage_volume(
        &self,
        request: Request<NodeStageVolumeRequest>,
    ) -> Result<Response<NodeStageVolumeResponse>, Status> {
        let request = request.into_inner();
        let details = describe_volume(&request.volume_id, &request.publish_context);
        self.record_call("NodeStageVolume", &details).await?;
        let volume = self.plugin_dir().join("volumes").join(&request.volume_id);
        let target = self.local_path(&request.staging_target_path);
        let staged = match is_block(request.volume_capability.as_ref()) {
            true => disk::stage(&volume, &target),
            false => bind(&volume, &target, false),
        };
        staged.map_err(internal_error)?;
        Ok(Response::new(NodeStageVolumeResponse {}))
    }

    async fn node_unstage_volume(
        &self,
        request: Request<NodeUnstageVolumeRequest>,
    ) -> Result<Response<NodeUnstageVolumeResponse>, Status> {
        let request = request.into_inner();
        self.record_call("NodeUnstageVolume", &request.volume_id)
            .await?;
        let target = self.local_path(&request.staging_target_path);
        disk::unstage(&target)
            .and_then(|()| unbind(&target))
            .map_err(internal_error)?;
        Ok(Response::new(NodeUnstageVolumeResponse {}))
    }

    async fn node_publish_volume(
        &self,
        request: Request<NodePublishVolumeRequest>,
    ) -> Result<Response<NodePublishVolumeResponse>, Status> {
        let request = request.into_inner();
        let details = describe_volume(&request.volume_id, &request.volume_context);
        self.record_call("NodePublishVolume", &details).await?;
        // Inline ephemeral volumes are not staged.
        let source = match request.staging_target_path.as_str() {
            "" => self.plugin_dir().join("volumes").join(&request.volume_id),
            staged => self.local_path(staged),
        };
        let target = self.local_path(&request.target_path);
        let published = match is_block(request.volume_capability.as_ref()) {
            true => disk::publish(&source, &target),
            false => bind(&source, &target, request.readonly),
        };
        published.map_err(internal_error)?;
        Ok(Response::new(NodePublishVolumeResponse {}))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<NodeUnpublishVolumeRequest>,
    ) -> Result<Response<NodeUnpublishVolumeResponse>, Status> {
        let request = request.into_inner();
        let handle = &request.volume_id;
        self.record_call("NodeUnpublishVolume", handle).await?;
        let target = self.local_path(&request.target_path);
        unbind(&target).map_err(internal_error)?;
        let removed = match std::fs::symlink_metadata(&target) {
            Ok(found) if found.is_dir() => std::fs::remove_dir(&target),
            Ok(_) => std::fs::remove_file(&target),
            Err(_) => Ok(()),
        };
        removed.map_err(internal_error)?;
        let volume = self.plugin_dir().join("volumes").join(handle);
        // An ephemeral volume is deleted with its pod.
        if handle.starts_with("csi-") && volume.exists() {
            std::fs::remove_dir_all(&volume).map_err(internal_error)?;
        }
        Ok(Response::new(NodeUnpublishVolumeResponse {}))
    }

    async fn node_expand_volume(
        &self,
        request: Request<NodeExpandVolumeRequest>,
    ) -> Result<Response<NodeExpandVolumeResponse>, Status> {
        let request = request.into_inner();
        self.record_call("NodeExpandVolume", &request.volume_id)
            .await?;
        let location = self.local_path(&request.volume_path);
        if !is_mounted(&location).map_err(internal_error)? {
            return Err(Status::not_found(request.volume_path));
        }
        let capacity_bytes = request.capacity_range.unwrap_or_default().required_bytes;
        let volume = self.plugin_dir().join("volumes").join(&request.volume_id);
        disk::expand(&volume, &location, capacity_bytes.unsigned_abs()).map_err(internal_error)?;
        let size = self.plugin_dir().join("sizes").join(&request.volume_id);
        std::fs::write(size, capacity_bytes.to_string()).map_err(internal_error)?;
        Ok(Response::new(NodeExpandVolumeResponse { capacity_bytes }))
    }

    async fn node_get_capabilities(
        &self,
        _: Request<NodeGetCapabilitiesRequest>,
    ) -> Result<Response<NodeGetCapabilitiesResponse>, Status> {
        let all = [Ability::StageUnstageVolume, Ability::ExpandVolume];
        let capability = |ability: Ability| NodeServiceCapability {
            r#type: Some(Type::Rpc(Rpc {
                r#type: ability.into(),
            })),
        };
        Ok(Response::new(NodeGetCapabilitiesResponse {
            capabilities: all.map(capability).into(),
        }))
    }

    async fn node_get_info(
        &self,
        _: Request<NodeGetInfoRequest>,
    ) -> Result<Response<NodeGetInfoResponse>, Status> {
        let topology_segment = (format!("topology.{}/node", self.name), self.node.clone());
        Ok(Response::new(NodeGetInfoResponse {
            node_id: format!("machine-of-{}", self.node),
            max_volumes_per_node: 0,
            accessible_topology: Some(Topology {
                segments: BTreeMap::from([topology_segment]),
            }),
        }))
    }
}

#[tonic::async_trait]
impl Registration for Driver {
    async fn get_info(&self, _: Request<InfoRequest>) -> Result<Response<PluginInfo>, Status> {
        Ok(Response::new(PluginInfo {
            r#type: "CSIPlugin".to_owned(),
            name: self.name.clone(),
            endpoint: format!("{KUBELET}/plugins/{}/csi.sock", self.name),
            supported_versions: vec!["1.0.0".to_owned()],
        }))
    }

    async fn notify_registration_status(
        &self,
        status: Request<RegistrationStatus>,
    ) -> Result<Response<RegistrationStatusResponse>, Status> {
        let status = status.into_inner();
        let result = match status.plugin_registered {
            true => "yes",
            false => &status.error,
        };
        std::fs::write(self.plugin_dir().join("registered"), result).map_err(internal_error)?;
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}
