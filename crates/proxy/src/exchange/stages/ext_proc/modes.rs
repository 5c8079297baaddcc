//! The parts of one request and its response that a processor receives, which `mode_override` can change.

use gogate_config::document::{BodyMode, ExtProc};
use gogate_proto::extensions::{BodySendMode, HeaderSendMode, ProcessingMode};

use crate::extension::call::{CallFailure, Extension};

#[derive(Debug, Clone, Copy)]
pub(super) struct Modes {
    pub(super) sends_response_head: bool,
    /// The delivery of the bodies, by direction.
    pub(super) bodies: [BodyDelivery; 2],
}

/// The way in which a processor receives a body and its trailers.
#[derive(Debug, Clone, Copy)]
pub(super) struct BodyDelivery {
    pub(super) mode: BodyMode,
    pub(super) sends_trailers: bool,
}

impl Modes {
    pub(super) fn new(settings: &ExtProc) -> Self {
        let delivery = |mode| BodyDelivery { mode, sends_trailers: settings.trailers };
        Self {
            sends_response_head: settings.response_headers,
            bodies: [settings.request_body, settings.response_body].map(delivery),
        }
    }

    /// Returns whether the processor receives any part of the response.
    pub(super) fn includes_response(self) -> bool {
        self.sends_response_head || self.includes_response_body()
    }

    pub(super) fn includes_response_body(self) -> bool {
        let [_, response] = self.bodies;
        response.mode != BodyMode::None
    }

    pub(super) fn has_full_duplex(self) -> bool {
        self.bodies.iter().any(|body| body.mode == BodyMode::FullDuplex)
    }

    /// Applies an override. As in Envoy, a body mode that is not set means `NONE`, and any other mode that is not set stays.
    pub(super) fn with_override(
        self,
        new: ProcessingMode,
        extension: &Extension,
    ) -> Result<Self, CallFailure> {
        let delivery = |old: BodyDelivery, body: i32, trailers: i32| -> Result<BodyDelivery, CallFailure> {
            let (mode, sends_trailers) = (parse_body_mode(body)?, parse_header_mode(trailers)?);
            if mode == BodyMode::None && sends_trailers == Some(true) {
                extension.log_ignored("mode_override that requests trailers without their body");
            }
            Ok(BodyDelivery { mode, sends_trailers: sends_trailers.unwrap_or(old.sends_trailers) })
        };
        let [request, response] = self.bodies;
        Ok(Self {
            sends_response_head: parse_header_mode(new.response_header_mode)?
                .unwrap_or(self.sends_response_head),
            bodies: [
                delivery(request, new.request_body_mode, new.request_trailer_mode)?,
                delivery(response, new.response_body_mode, new.response_trailer_mode)?,
            ],
        })
    }
}

fn parse_body_mode(number: i32) -> Result<BodyMode, CallFailure> {
    match BodySendMode::try_from(number) {
        Ok(BodySendMode::None) => Ok(BodyMode::None),
        Ok(BodySendMode::Streamed) => Ok(BodyMode::Streamed),
        // A body above the limit is refused in both modes, because its rest would otherwise pass unchecked.
        Ok(BodySendMode::Buffered | BodySendMode::BufferedPartial) => Ok(BodyMode::Buffered),
        Ok(BodySendMode::FullDuplexStreamed) => Ok(BodyMode::FullDuplex),
        Err(_) => Err(CallFailure::invalid(format!("`mode_override` has the unknown body mode {number}"))),
    }
}

/// Returns whether the headers or trailers are sent, or `None` if that stays as it is.
fn parse_header_mode(number: i32) -> Result<Option<bool>, CallFailure> {
    match HeaderSendMode::try_from(number) {
        Ok(HeaderSendMode::Default) => Ok(None),
        Ok(HeaderSendMode::Send) => Ok(Some(true)),
        Ok(HeaderSendMode::Skip) => Ok(Some(false)),
        Err(_) => Err(CallFailure::invalid(format!("`mode_override` has the unknown header mode {number}"))),
    }
}
