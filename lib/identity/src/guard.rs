//! Ends a connection when the credential of its client has expired, has been revoked, or has lost its CA.
//!
//! The guard wraps the stream instead of the protocol, so it also ends upgraded connections, which other tasks serve.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::task::AtomicWaker;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ResolvesServerCert};
use rustls::{CertificateError, Error, ServerConfig};
use rustls_pki_types::{CertificateDer, UnixTime};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::revocation::CertificateId;
use crate::trust::TrustStore;

/// Interval between the checks of a credential that is in use.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Time for requests in flight to complete. After a CA rotation or a renewal, their clients are legitimate.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest time for which a connection outlives its credential, once the trust store has changed.
pub const MAX_ACCESS_DELAY: Duration = CHECK_INTERVAL.saturating_add(DRAIN_TIMEOUT);

/// Returns the TLS configuration of a port. Sessions cannot be resumed, because a client that resumed one would keep
/// the certificate that it has since replaced.
pub fn server_config(
    verifier: Arc<dyn ClientCertVerifier>,
    certificate: Arc<dyn ResolvesServerCert>,
    protocols: &[&str],
) -> Result<Arc<ServerConfig>, Error> {
    let provider = Arc::new(crate::crypto_provider());
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(certificate);
    config.alpn_protocols = protocols.iter().map(|name| (*name).into()).collect();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// A client's certificate chain that was valid when the client connected.
pub struct VerifiedChain {
    pub id: CertificateId,
    trust: Arc<TrustStore>,
    chain: Vec<CertificateDer<'static>>,
    /// The CA bundle and the time with which the chain was verified.
    bundle: Arc<str>,
    verified_at: UnixTime,
}

impl VerifiedChain {
    pub fn new(trust: &Arc<TrustStore>, chain: &[CertificateDer<'static>]) -> Result<Self, Error> {
        let bundle = trust.ca_bundle_pem();
        let verified_at = UnixTime::now();
        trust.verify_chain(chain, verified_at)?;
        let id = chain.first().and_then(|leaf| CertificateId::of(leaf));
        Ok(VerifiedChain {
            id: id.ok_or(CertificateError::BadEncoding)?,
            trust: trust.clone(),
            chain: chain.to_vec(),
            bundle,
            verified_at,
        })
    }

    /// Verifies signatures only after the CA bundle has changed. A clock that is set back ends no connection.
    fn is_valid(&mut self) -> bool {
        let has_expired = UnixTime::now().as_secs().cast_signed() > self.id.not_after;
        if has_expired || self.trust.revocations().contains(&self.id) {
            return false;
        }

        let bundle = self.trust.ca_bundle_pem();
        if Arc::ptr_eq(&bundle, &self.bundle) {
            return true;
        }
        self.bundle = bundle;
        let verified = self.trust.verify_chain(&self.chain, self.verified_at);
        verified.is_ok()
    }

    /// Completes when the chain is no longer valid.
    pub fn ended(mut self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            while self.is_valid() {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        })
    }
}

/// Controls a [`GuardedStream`].
#[derive(Clone, Default)]
pub struct Guard(Arc<State>);

#[derive(Default)]
struct State {
    is_cut: AtomicBool,
    reader: AtomicWaker,
    writer: AtomicWaker,
    draining: CancellationToken,
    dropped: CancellationToken,
}

impl Guard {
    /// Ends the connection when `ended` completes, which means that a credential is no longer valid. The task that
    /// waits for it ends with the stream.
    pub fn close_when(&self, ended: BoxFuture<'static, ()>) {
        let state = self.0.clone();
        let dropped = state.dropped.clone();
        tokio::spawn(dropped.run_until_cancelled_owned(async move {
            ended.await;
            state.draining.cancel();
            tokio::time::sleep(DRAIN_TIMEOUT).await;
            state.is_cut.store(true, Ordering::Release);
            state.reader.wake();
            state.writer.wake();
        }));
    }

    /// Completes shortly before the connection is cut. The server should then accept no further request on it.
    pub async fn draining(&self) {
        self.0.draining.cancelled().await;
    }

    /// Polls an operation unless the connection has been cut.
    fn poll<T>(
        &self,
        waker: &AtomicWaker,
        context: &mut Context<'_>,
        operation: impl FnOnce(&mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        waker.register(context.waker());
        if !self.0.is_cut.load(Ordering::Acquire) {
            return operation(context);
        }
        Poll::Ready(Err(io::Error::new(
            io::ErrorKind::ConnectionAborted,
            "the client's credential is no longer valid",
        )))
    }
}

/// A stream whose reads and writes fail once its [`Guard`] has cut it.
pub struct GuardedStream<S> {
    stream: S,
    guard: Guard,
    _stop_checks: DropGuard,
}

impl<S> GuardedStream<S> {
    /// Guards a stream for as long as `certificate` is valid.
    pub fn new(stream: S, certificate: Option<VerifiedChain>) -> GuardedStream<S> {
        let guard = Guard::default();
        if let Some(certificate) = certificate {
            guard.close_when(certificate.ended());
        }
        GuardedStream {
            stream,
            _stop_checks: guard.0.dropped.clone().drop_guard(),
            guard,
        }
    }

    pub fn guard(&self) -> Guard {
        self.guard.clone()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for GuardedStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, guard, .. } = self.get_mut();
        guard.poll(&guard.0.reader, context, |context| {
            Pin::new(stream).poll_read(context, buffer)
        })
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for GuardedStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let Self { stream, guard, .. } = self.get_mut();
        guard.poll(&guard.0.writer, context, |context| {
            Pin::new(stream).poll_write(context, bytes)
        })
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Self { stream, guard, .. } = self.get_mut();
        guard.poll(&guard.0.writer, context, |context| {
            Pin::new(stream).poll_write_vectored(context, slices)
        })
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { stream, guard, .. } = self.get_mut();
        guard.poll(&guard.0.writer, context, |context| {
            Pin::new(stream).poll_flush(context)
        })
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { stream, guard, .. } = self.get_mut();
        guard.poll(&guard.0.writer, context, |context| {
            Pin::new(stream).poll_shutdown(context)
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::time::timeout;

    use super::*;
    use crate::{CertificateAuthority, Revocations, Subject, certificates};

    /// Returns true if `change` ends an idle connection of the user `jane`.
    async fn is_ended_by(change: impl FnOnce(&CertificateAuthority, &TrustStore)) -> bool {
        let ca = CertificateAuthority::generate("cluster").unwrap();
        let trust = TrustStore::of(ca.certificate_pem()).unwrap();
        let subject = Subject {
            common_name: "jane".to_owned(),
            ..Subject::default()
        };
        let chain = certificates(&ca.issue(&subject).unwrap().certificate_pem).unwrap();
        let (_client, server) = tokio::io::duplex(1);
        let verified = VerifiedChain::new(&trust, &chain).unwrap();
        let mut stream = GuardedStream::new(server, Some(verified));
        assert!(timeout(MAX_ACCESS_DELAY, stream.read_u8()).await.is_err());

        change(&ca, &trust);
        let limit = MAX_ACCESS_DELAY + Duration::from_millis(10);
        timeout(limit, stream.read_u8()).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn revocation_ends_only_the_connections_of_its_user() {
        for (list, expected) in [("name 1 jane", true), ("name 1 john", false)] {
            let list = Revocations::from_text(list);
            let is_ended = is_ended_by(|_, trust| assert!(trust.revoke(&list))).await;
            assert_eq!(is_ended, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn rotation_ends_a_connection_only_when_its_ca_is_dropped() {
        let start = |ca: &CertificateAuthority, trust: &TrustStore| {
            let next = ca.rotate("next").unwrap();
            trust.replace(next.certificate_pem()).unwrap();
        };
        assert!(!is_ended_by(start).await);

        let finish = |ca: &CertificateAuthority, trust: &TrustStore| {
            let next = ca.rotate("next").unwrap().without_predecessors().unwrap();
            trust.replace(next.certificate_pem()).unwrap();
        };
        assert!(is_ended_by(finish).await);
    }
}
