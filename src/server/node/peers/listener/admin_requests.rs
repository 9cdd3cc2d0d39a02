//! Serves the connection of an administrator after its hello.

use std::time::Duration;

use packmaster_core::admin::dispatch::{AdminHandlerKind, handler_of, sanitize_reason};
use packmaster_core::admin::refusal;
use packmaster_proto::admin::{AdminReply, AdminRequest, RefusalCode};
use slog::info;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use super::{PeerPortContext, ProtocolError};
use crate::net::frame::{self, ADMIN_BYTES_MAX, FrameError, FrameReader};
use crate::node::clients::durus_listener::serve_administrator;
use crate::security::Principal;

const ADMIN_IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Answers one request at a time. A tool must wait for each answer before it sends its next request.
pub(in crate::node) async fn serve_admin_requests(
    port: &PeerPortContext,
    mut frames: FrameReader<impl AsyncRead + AsyncWrite + Unpin>,
    principal: Principal,
) -> Result<(), ProtocolError> {
    // A tool that sends no request for this long is gone, or will connect again.
    while let Ok(frame) = timeout(ADMIN_IDLE_TIMEOUT, frames.next(ADMIN_BYTES_MAX)).await
        && let Some(frame) = frame?
    {
        let mut request: AdminRequest = frame::decode("admin request", frame)?;
        request.asked_by = principal.asked_by(&request.asked_by);
        sanitize_reason(&mut request);
        let reply = match principal.why_forbidden(&request, port.gateway.enrolment().is_some()) {
            None if let (AdminHandlerKind::Session, Some(durus)) =
                (handler_of(&request), port.gateway.durus_client_state()) =>
            {
                info!(port.log, "an administrator opens a session"; "asked_by" => &request.asked_by);
                let reply = AdminReply { id: request.id, ..AdminReply::default() };
                frame::send(frames.stream(), &reply).await.map_err(FrameError::Io)?;
                let session = serve_administrator(durus, frames.into_parts().0, request.asked_by);
                return Ok(session.await.map_err(FrameError::Io)?);
            }
            None => port.gateway.ask(request).await,
            Some(message) => {
                info!(port.log, "refused a request for lack of permission";
                    "asked_by" => request.asked_by, "why" => &message);
                let refusal_code = RefusalCode::RoleTooLow.into();
                AdminReply { refusal_code, ..refusal(request.id, message) }
            }
        };
        frame::send(frames.stream(), &reply).await.map_err(FrameError::Io)?;
    }
    Ok(())
}
