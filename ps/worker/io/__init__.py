"""The worker's event loop: message dispatch, timers, deadlines and payload transfer."""
