//! The sort order, the filter and the scroll position of `overlay top`, and the keys that change them.

use std::cmp::Reverse;

use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

use super::snapshot::ContainerEntry;

const MAX_FILTER_CHARS: usize = 64;
const PAGE_ROWS: usize = 10;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SortKey {
    #[default]
    Traffic,
    Sent,
    Received,
    Retransmits,
    Name,
    Host,
}

impl SortKey {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Traffic => "traffic",
            Self::Sent => "sent",
            Self::Received => "received",
            Self::Retransmits => "retransmits",
            Self::Name => "name",
            Self::Host => "host",
        }
    }

    const fn next(self) -> Self {
        match self {
            Self::Traffic => Self::Sent,
            Self::Sent => Self::Received,
            Self::Received => Self::Retransmits,
            Self::Retransmits => Self::Name,
            Self::Name => Self::Host,
            Self::Host => Self::Traffic,
        }
    }
}

#[derive(Debug, Default)]
pub struct View {
    pub sort: SortKey,
    pub is_reversed: bool,
    pub filter: String,
    /// Whether keys go into the filter.
    pub is_typing: bool,
    /// The number of containers above the first visible one.
    pub scroll: usize,
    pub has_quit: bool,
}

impl View {
    pub fn handle_key(&mut self, key: KeyEvent) {
        if key.modifiers.contains(KeyModifiers::CONTROL) {
            self.has_quit |= key.code == KeyCode::Char('c');
            return;
        }
        self.scroll = match key.code {
            KeyCode::Down => self.scroll.saturating_add(1),
            KeyCode::Up => self.scroll.saturating_sub(1),
            KeyCode::PageDown => self.scroll.saturating_add(PAGE_ROWS),
            KeyCode::PageUp => self.scroll.saturating_sub(PAGE_ROWS),
            KeyCode::End => usize::MAX,
            _ => 0,
        };
        match (key.code, self.is_typing) {
            (KeyCode::Esc, _) => (self.filter, self.is_typing) = (String::new(), false),
            (KeyCode::Enter, _) => self.is_typing = false,
            (KeyCode::Backspace, true) => drop(self.filter.pop()),
            (KeyCode::Char(letter), true) if self.filter.chars().count() < MAX_FILTER_CHARS => {
                self.filter.push(letter)
            }
            (KeyCode::Char('q'), false) => self.has_quit = true,
            (KeyCode::Char('s'), false) => self.sort = self.sort.next(),
            (KeyCode::Char('r'), false) => self.is_reversed = !self.is_reversed,
            (KeyCode::Char('/'), false) => self.is_typing = true,
            _ => {}
        }
    }

    /// Returns the containers whose name, host, network or other ends contain the filter, in order.
    pub fn select<'a>(&self, containers: &'a [ContainerEntry<'a>]) -> Vec<&'a ContainerEntry<'a>> {
        let filter = self.filter.to_lowercase();
        let matches = |it: &&ContainerEntry| {
            let partners = it.traffic.partners.iter();
            let partners = partners.flat_map(|it| it.service.iter().chain([&it.name]));
            let own = [it.node, &it.traffic.name, &it.traffic.network].into_iter();
            own.chain(partners.map(String::as_str))
                .any(|it| it.to_lowercase().contains(&filter))
        };
        let mut selected = Vec::from_iter(containers.iter().filter(matches));
        selected.sort_by_key(|it| {
            let (rates, name) = (it.traffic.per_second, it.traffic.name.as_str());
            let (number, text) = match self.sort {
                SortKey::Traffic => (rates.bytes(), name),
                SortKey::Sent => (rates.sent_bytes, name),
                SortKey::Received => (rates.received_bytes, name),
                SortKey::Retransmits => (rates.retransmits, name),
                SortKey::Name => (0, name),
                SortKey::Host => (0, it.node),
            };
            (Reverse(number), text, name)
        });
        if self.is_reversed {
            selected.reverse();
        }
        selected
    }
}
