"""What passes over a connection: the handshake, frames and payloads, and the `events` as which a machine sees them."""
