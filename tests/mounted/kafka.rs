//! The behaviour that `server/docs/spec/kafka.md` specifies.

mod bad_links;
mod layout;
mod packet_link;
mod secured;
mod tenant;
