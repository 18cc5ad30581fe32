//! Linux-only TCP socket options. Other systems keep their defaults.

use std::io;
use std::time::Duration;

use tokio::net::TcpStream;

/// Sets `TCP_USER_TIMEOUT`, which closes the connection if the peer accepts no sent data for this long.
pub fn limit_unread(_stream: &TcpStream, _timeout: Duration) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    socket2::SockRef::from(_stream).set_tcp_user_timeout(Some(_timeout))?;
    Ok(())
}

/// Sets `TCP_NOTSENT_LOWAT`, which bounds the unsent bytes in the socket buffer.
pub fn limit_unsent(_stream: &TcpStream, _bytes: u32) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    socket2::SockRef::from(_stream).set_tcp_notsent_lowat(_bytes)?;
    Ok(())
}
