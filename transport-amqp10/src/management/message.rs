//! The encoding of requests and responses.

use bytes::Bytes;
use postrider_amqp::Call;
use postrider_core::HeaderValue;

use crate::codec::{Cursor, HeaderDecoder, Problem, Section, Writer};

/// Property fields with the response status and the request ID.
const SUBJECT: usize = 3;
const CORRELATION_ID: usize = 5;

#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: u16,
    /// `None` if there is no body. Arguments that cannot be represented are left out.
    pub(crate) body: Option<HeaderValue>,
}

impl Response {
    /// The response may contain names and arguments from other clients.
    pub(super) fn decode(payload: &Bytes) -> Result<(u64, Self), Problem> {
        let mut response = Self { status: 0, body: None };
        let mut id = None;
        let mut cursor = Cursor::new(payload);
        while !cursor.rest().is_empty() {
            match Section::read(&mut cursor)? {
                (Section::Properties, properties, _) => {
                    for (index, field) in properties.fields()?.enumerate().take(6) {
                        let field = field?;
                        match index {
                            SUBJECT => {
                                let status = field.as_text().transpose()?;
                                response.status =
                                    status.and_then(|it| it.parse().ok()).unwrap_or(0);
                            }
                            CORRELATION_ID => id = field.as_unsigned(),
                            _ => {}
                        }
                    }
                }
                (Section::Value, value, _) => {
                    response.body = HeaderDecoder::new(payload, usize::MAX).header("", value);
                }
                _ => {}
            }
        }
        Ok((id.ok_or(Problem::Truncated)?, response))
    }
}

/// Without `Debug`, because the body may be a token.
pub(crate) struct Request {
    pub(crate) call: Call,
    pub(crate) method: &'static str,
    pub(crate) path: String,
    pub(crate) body: Option<HeaderValue>,
}

impl Request {
    pub(super) fn encode(&self, id: u64) -> Vec<u8> {
        let mut writer = Writer::with_capacity(512);
        writer.section(Section::Properties);
        writer.list(|writer| {
            writer.ulong(id);
            writer.null();
            writer.string(&self.path);
            writer.string(self.method);
            writer.string("$me");
            5
        });
        writer.section(Section::Value);
        writer.optional(self.body.as_ref(), Writer::header_value);
        writer.into_bytes()
    }

    /// Whether the request can be sent twice. A purge cannot.
    pub(super) fn is_idempotent(&self) -> bool {
        !(self.method == "DELETE" && self.path.ends_with("/messages"))
    }
}
