//! HTTP/2 flow-control windows (RFC 9113 §5.2).

use super::frame::MAX_WINDOW;

/// A flow-control window: the number of bytes that may still be sent. A SETTINGS change can make it negative.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window(i64);

impl Window {
    /// Creates a window of the given size.
    #[must_use]
    pub fn new(bytes: i64) -> Self {
        Self(bytes)
    }

    /// Returns the number of bytes that may be sent immediately.
    #[must_use]
    pub fn available(self) -> usize {
        usize::try_from(self.0).unwrap_or(0)
    }

    /// Consumes `bytes` from the window. Returns false and changes nothing if the window is too small.
    #[must_use]
    #[inline]
    pub fn take(&mut self, bytes: usize) -> bool {
        let Ok(bytes) = i64::try_from(bytes) else {
            return false;
        };
        let enough = bytes <= self.0 || bytes == 0;
        if enough {
            self.0 -= bytes;
        }
        enough
    }

    /// Credits `bytes` that have been consumed back to the window.
    pub fn widen(&mut self, bytes: u32) {
        self.0 += i64::from(bytes);
    }

    /// Adjusts the window by a peer-supplied delta. Returns false and changes nothing if that would exceed the maximum.
    #[must_use]
    pub fn change(&mut self, by: i64) -> bool {
        let changed = self.0 + by;
        if changed > MAX_WINDOW {
            return false;
        }
        self.0 = changed;
        true
    }
}

/// Decides when to send a WINDOW_UPDATE. `unreported` counts the received bytes that have been consumed since the last
/// update, and `bytes` is added to it. Once the count reaches half of `window`, it is reset and returned as the
/// increment to send. This threshold keeps updates rare, and lets the sender use the other half of the window while an
/// update is in transit.
pub fn report(unreported: &mut u32, bytes: usize, window: u32) -> Option<u32> {
    *unreported = unreported.saturating_add(u32::try_from(bytes).unwrap_or(u32::MAX));
    if *unreported == 0 || *unreported < window / 2 {
        return None;
    }
    Some(std::mem::take(unreported))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_rejects_underflow_and_overflow() {
        let mut window = Window::new(10);
        assert!(window.take(10) && !window.take(1) && window.take(0));
        assert!(window.change(-5));
        assert_eq!(window.available(), 0);
        assert!(window.take(0), "an empty frame should need no window");
        assert!(window.change(MAX_WINDOW + 5) && !window.change(1));
        assert_eq!(i64::try_from(window.available()), Ok(MAX_WINDOW));
    }

    #[test]
    fn update_is_sent_at_half_window() {
        let mut unreported = 0;
        assert_eq!(report(&mut unreported, 49, 100), None);
        assert_eq!(report(&mut unreported, 1, 100), Some(50));
        assert_eq!(report(&mut unreported, 0, 0), None);
    }
}
