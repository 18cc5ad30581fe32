//! Saves, restores and sets up the mode of the terminal or console.

/// The mode of the terminal on stdin, which is restored on drop.
pub struct TerminalMode(Option<system::Mode>);

impl TerminalMode {
    pub fn save() -> Self {
        Self(system::mode(&std::io::stdin()))
    }

    /// Drops the guard without restoring the mode.
    pub fn dismiss(mut self) {
        self.0 = None;
    }
}

impl Drop for TerminalMode {
    fn drop(&mut self) {
        if let Some(mode) = self.0 {
            system::set_mode(&std::io::stdin(), mode);
        }
    }
}

/// Runs a program's `main` with Unix's defaults on every system: ANSI escape sequences work, the stack has 8 MiB, and
/// a process in the background runs at full speed.
pub fn run_main<T: Send>(main: impl FnOnce() -> T + Send) -> T {
    #[cfg(unix)]
    return main();
    #[cfg(windows)]
    std::thread::scope(|scope| {
        // Versions of Windows without power throttling refuse the call.
        let _ = crate::priority::disable_power_throttling();
        system::enable_escapes(&std::io::stdout());
        system::enable_escapes(&std::io::stderr());
        let thread = std::thread::Builder::new().name("main".into()).stack_size(8 << 20).spawn_scoped(scope, main);
        thread
            .expect("a new process can start a thread")
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

#[cfg(unix)]
mod system {
    use std::os::fd::AsRawFd;

    pub type Mode = libc::termios;

    pub fn mode(terminal: &impl AsRawFd) -> Option<Mode> {
        let mut mode = std::mem::MaybeUninit::uninit();
        // SAFETY: the pointer is valid for writes, and tcgetattr has initialized the value if it returns 0.
        unsafe { (libc::tcgetattr(terminal.as_raw_fd(), mode.as_mut_ptr()) == 0).then(|| mode.assume_init()) }
    }

    pub fn set_mode(terminal: &impl AsRawFd, mode: Mode) {
        /// Turns off bracketed paste, which is not part of termios, and ends the line.
        const RESET: &[u8] = b"\x1b[?2004l\n";
        // SAFETY: both pointers are valid for reads of the given sizes.
        unsafe {
            libc::tcsetattr(terminal.as_raw_fd(), libc::TCSANOW, &mode);
            libc::write(terminal.as_raw_fd(), RESET.as_ptr().cast(), RESET.len());
        }
    }
}

#[cfg(windows)]
mod system {
    use std::os::windows::io::AsRawHandle;

    use windows_sys::Win32::System::Console::{ENABLE_VIRTUAL_TERMINAL_PROCESSING, GetConsoleMode, SetConsoleMode};

    pub type Mode = u32;

    pub fn mode(console: &impl AsRawHandle) -> Option<Mode> {
        let mut mode = 0;
        // SAFETY: a handle that is not a console only fails the call.
        (unsafe { GetConsoleMode(console.as_raw_handle(), &mut mode) } != 0).then_some(mode)
    }

    pub fn set_mode(console: &impl AsRawHandle, mode: Mode) {
        // SAFETY: a handle that is not a console only fails the call.
        unsafe { SetConsoleMode(console.as_raw_handle(), mode) };
    }

    pub fn enable_escapes(console: &impl AsRawHandle) {
        if let Some(mode) = mode(console) {
            set_mode(console, mode | ENABLE_VIRTUAL_TERMINAL_PROCESSING);
        }
    }
}
