//! Runs `overlay top` on a terminal, and restores the terminal however the command ends.

use std::{io, pin::pin, thread};

use futures_util::{StreamExt as _, stream};
use overlay_api::{client::ApiClient, overview::Overview};
use ratatui::{
    Terminal,
    backend::CrosstermBackend,
    crossterm::{
        cursor::Show,
        event::{self, Event},
        execute,
        terminal::{self, EnterAlternateScreen, LeaveAlternateScreen},
    },
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};

use super::{REFRESH_INTERVAL, query, screen, view::View};
use crate::stop::ExitSignals;

/// Keeps the terminal in raw mode and on its alternate screen until it is dropped.
struct FullScreen;

impl FullScreen {
    fn enter() -> io::Result<Self> {
        terminal::enable_raw_mode()?;
        let entered = Self;
        execute!(io::stdout(), EnterAlternateScreen)?;
        Ok(entered)
    }
}

impl Drop for FullScreen {
    fn drop(&mut self) {
        // Both fail if the terminal is gone.
        let _ = execute!(io::stdout(), LeaveAlternateScreen, Show);
        let _ = terminal::disable_raw_mode();
    }
}

pub async fn run(client: &ApiClient, mut overview: Overview) -> io::Result<()> {
    let mut signals = ExitSignals::watch()?;
    let _full_screen = FullScreen::enter()?;
    // The destructor would print an error, and therefore panic, if the terminal is gone.
    let terminal = Box::leak(Box::new(Terminal::new(
        CrosstermBackend::new(io::stdout()),
    )?));
    let mut events = read_events()?;
    let refresh = async |last: Instant| {
        sleep_until(last + REFRESH_INTERVAL).await;
        let started = Instant::now();
        Some((client.overview(&query(true)).await, started))
    };
    let mut responses = pin!(stream::unfold(Instant::now(), refresh));
    let (mut view, mut error) = (View::default(), None);
    while !view.has_quit {
        terminal.draw(|frame| screen::draw(frame, &overview, error.as_deref(), &mut view))?;
        tokio::select! {
            () = signals.next() => break,
            event = events.recv() => match event {
                Some(Event::Key(key)) => view.handle_key(key),
                Some(_) => {}
                None => break,
            },
            // The agent may be restarting, so an error does not end the command.
            Some(response) = responses.next() => match response {
                Ok(latest) => (overview, error) = (latest, None),
                Err(failure) => error = Some(failure.to_string()),
            },
        }
    }
    Ok(())
}

/// Reads keys and resizes on a thread that ends with the process. The library's read never returns
/// once the terminal is gone, so the main loop must not wait for it.
fn read_events() -> io::Result<mpsc::Receiver<Event>> {
    let (sender, receiver) = mpsc::channel(16);
    thread::Builder::new().name("keys".into()).spawn(move || {
        while event::read().is_ok_and(|event| sender.blocking_send(event).is_ok()) {}
    })?;
    Ok(receiver)
}
