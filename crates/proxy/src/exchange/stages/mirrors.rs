//! The stage that starts a copy of the request for each of the route's mirrors that samples it.

use std::{
    cell::RefCell,
    rc::Rc,
    task::{Context, Poll, ready},
};

use gogate_http::worker::error::ProxyError;

use crate::{
    exchange::{
        actions::mirror::MirroredRequest,
        body::filter::FramePoll,
        reply::Reply,
        stage::{Next, Stage},
        state::Exchange,
    },
    upstream::{
        LocalUpstream,
        body::{RequestBody, StreamingBody},
    },
};

pub(in crate::exchange) struct Mirrors<'a>(&'a LocalUpstream);

/// A body that an earlier stage produces. The mirrors receive this body, because the stage may have removed something.
#[derive(Debug)]
struct MirroredBody {
    body: Rc<dyn StreamingBody>,
    copies: RefCell<Vec<MirroredRequest>>,
}

impl<'a> Stage<'a> for Mirrors<'a> {
    fn select(Exchange { request, upstream, .. }: &Exchange<'a>) -> Option<Self> {
        // Upgrades are not mirrored, because the second tunnel would never carry data.
        let is_mirrored = !request.route.mirrors.is_empty() && request.upgrade.is_none();
        upstream.filter(|_| is_mirrored).map(|upstream| Self(upstream))
    }

    async fn run(self, exchange: &mut Exchange<'a>, next: Next) -> Result<Reply, ProxyError> {
        self.start_copies(exchange);
        next.run(exchange).await
    }
}

impl Mirrors<'_> {
    fn start_copies(&self, exchange: &mut Exchange<'_>) {
        let upload = exchange.begin_upload(self.0);
        let Exchange { client, view, parts, request, body, .. } = exchange;
        let headers = request.mirrored_headers.as_deref().unwrap_or(&parts.headers);
        let (bytes_min, mut copies) = (body.length().unwrap_or(0), Vec::new());
        for mirror in request.route.mirrors.iter().filter(|mirror| mirror.round_robin.next_index() == 0) {
            let hidden = (!mirror.credentials).then_some(&*view.table.routing.credentials);
            let (upstream, copied) =
                (&view.upstreams[mirror.upstream], (&parts.method, &request.uri, headers));
            copies.extend(MirroredRequest::try_new(client, upstream, copied, hidden, bytes_min));
        }
        match (&*body, upload) {
            (RequestBody::StreamingBody(stream), Some(upload))
                if std::ptr::addr_eq(Rc::as_ptr(stream), Rc::as_ptr(&upload)) =>
            {
                copies.into_iter().for_each(|copy| upload.mirror_to(copy));
            }
            (RequestBody::StreamingBody(stream), _) => {
                *body = RequestBody::StreamingBody(Rc::new(MirroredBody {
                    body: Rc::clone(stream),
                    copies: copies.into(),
                }));
            }
            (RequestBody::Whole(bytes), _) => {
                copies.retain_mut(|copy| copy.append_body_chunk(bytes));
                copies.into_iter().for_each(MirroredRequest::start);
            }
            (RequestBody::None, _) => copies.into_iter().for_each(MirroredRequest::start),
        }
    }
}

impl StreamingBody for MirroredBody {
    fn poll_frame(&self, cx: &mut Context<'_>) -> FramePoll {
        let frame = ready!(self.body.poll_frame(cx)).transpose()?;
        if let Some(data) = frame.as_ref().and_then(|frame| frame.data_ref()) {
            self.copies.borrow_mut().retain_mut(|copy| copy.append_body_chunk(data));
        }
        if frame.is_none() || self.body.has_ended() {
            self.copies.take().into_iter().for_each(MirroredRequest::start);
        }
        Poll::Ready(frame.map(Ok))
    }

    fn length(&self) -> Option<u64> {
        self.body.length()
    }

    fn has_ended(&self) -> bool {
        self.body.has_ended()
    }

    fn is_replayable(&self) -> bool {
        self.body.is_replayable()
    }
}
