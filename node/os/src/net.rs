//! TCP options of Linux. Other systems keep their defaults.

use std::io;
use std::time::Duration;

use tokio::net::TcpStream;

/// Closes the connection once the other side has taken nothing of what is sent for this long.
pub fn limit_unread(_stream: &TcpStream, _timeout: Duration) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    socket2::SockRef::from(_stream).set_tcp_user_timeout(Some(_timeout))?;
    Ok(())
}

/// Bounds the bytes that wait in the system to be sent.
pub fn limit_unsent(_stream: &TcpStream, _bytes: u32) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    socket2::SockRef::from(_stream).set_tcp_notsent_lowat(_bytes)?;
    Ok(())
}
