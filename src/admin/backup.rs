//! `GET /v1/backup` and `POST /v1/restore`, whose bodies are protobuf.

use hyper::Request;
use hyper::body::Incoming;
use hyper::header::CONTENT_TYPE;

use super::{Admin, Answer, respond};
use crate::protocol::api::backup::{BLOCK_BYTES_MAX, MEDIA_TYPE, RestoreRequest};
use crate::protocol::api::bad;
use crate::websocket::handshake::single;
use crate::wire::Wire as _;

impl Admin {
    /// `GET /v1/backup`: a page of all that the cluster stores.
    pub(super) async fn backup_page(&self, request: &Request<()>) -> Answer {
        let mut parameters = request.uri().query().unwrap_or_default().split('&');
        let after = parameters.find_map(|it| it.strip_prefix("after="));
        let page = self.backups.page(after).await?;
        Ok(respond(200, MEDIA_TYPE, page.encode_to_vec().into()))
    }

    /// `POST /v1/restore`: one step of a restore.
    pub(super) async fn restore(&self, request: &Request<()>, body: &mut Incoming) -> Answer {
        if single(request.headers(), CONTENT_TYPE) != Some(MEDIA_TYPE) {
            return Err(bad(format!("the Content-Type must be {MEDIA_TYPE}")));
        }
        let step = RestoreRequest::decode(&Self::body_up_to(body, BLOCK_BYTES_MAX).await?);
        let step = step.map_err(|error| bad(format!("the body has {error}")))?;
        let reply = self.backups.restore(step).await?;
        Ok(respond(200, MEDIA_TYPE, reply.encode_to_vec().into()))
    }
}
