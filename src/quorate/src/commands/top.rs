//! `quorate top`: a live, read-only view of the cluster on one screen.

mod draw;
mod snapshot;
mod tables;

use std::io::{self, IsTerminal};
use std::time::Duration;

use futures::future::join4;
use quorate_client::{Client, ClientError, Detail};
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEventKind};
use tokio::sync::mpsc;
use tokio::time::interval;

use crate::client::{client, client_failure};
use crate::commands::latest::Latest;
use crate::failure::{Failure, Outcome};
use crate::global_args::Global;

use snapshot::{Snapshot, VIEWS, View};
use tables::{Table, details, table};

/// The interval at which a new snapshot of the cluster is fetched.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// The state of the screen.
struct Screen {
    view: View,
    /// The column by which the rows are sorted.
    sorted_by: usize,
    selected: usize,
    filter: String,
    /// Whether key presses edit the filter.
    is_typing: bool,
    /// The details of the opened row.
    detail_text: Option<String>,
    snapshot: Snapshot,
    /// The error of the last refresh, if it failed and the snapshot is stale.
    error: Option<String>,
}

impl Screen {
    fn new() -> Self {
        Self {
            view: View::Nodes,
            sorted_by: 0,
            selected: 0,
            filter: String::new(),
            is_typing: false,
            detail_text: None,
            snapshot: Snapshot::default(),
            error: None,
        }
    }

    fn table(&self) -> Table {
        table(&self.snapshot, self.view, self.sorted_by, &self.filter)
    }

    /// Handles a key press. Returns the name of the row to open, if any.
    fn press(&mut self, key: KeyCode) -> Option<String> {
        if self.is_typing {
            match key {
                KeyCode::Char(char) => self.filter.push(char),
                KeyCode::Backspace => {
                    self.filter.pop();
                }
                KeyCode::Esc => {
                    self.filter.clear();
                    self.is_typing = false;
                }
                _ => self.is_typing = false,
            }
            self.selected = 0;
            return None;
        }

        let table = self.table();
        match key {
            KeyCode::Char(digit @ '1'..='4') => {
                let index = digit as usize - '1' as usize;
                self.view = VIEWS[index].0;
                self.selected = 0;
                self.sorted_by = 0;
                self.detail_text = None;
            }
            KeyCode::Char('/') => self.is_typing = true,
            KeyCode::Char('s') => {
                self.sorted_by = (self.sorted_by + 1) % table.headings.len().max(1)
            }
            KeyCode::Down | KeyCode::Char('j') => {
                self.selected = (self.selected + 1).min(table.rows.len().saturating_sub(1));
            }
            KeyCode::Up | KeyCode::Char('k') => self.selected = self.selected.saturating_sub(1),
            KeyCode::Enter => return table.rows.get(self.selected).map(|row| row.name.clone()),
            KeyCode::Esc => self.detail_text = None,
            _ => {}
        }
        None
    }
}

async fn fetch_snapshot(client: &Client) -> Result<Snapshot, ClientError> {
    let (cluster, topics, groups, incidents) = join4(
        client.describe_state(Detail::Summary),
        client.list_topics(),
        client.list_groups(),
        client.list_incidents(),
    )
    .await;
    Ok(Snapshot {
        cluster: cluster?,
        topics: topics?,
        groups: groups?,
        incidents: incidents?,
        latest: Latest::read(client).await,
    })
}

/// Reads key presses on a separate thread, because reading blocks. The thread ends with the process.
fn keys() -> mpsc::Receiver<KeyCode> {
    let (sender, keys) = mpsc::channel(16);
    std::thread::spawn(move || {
        while let Ok(event) = event::read() {
            let key_code = match event {
                Event::Key(key) if key.kind != KeyEventKind::Release => {
                    let is_control = key.modifiers.contains(event::KeyModifiers::CONTROL);
                    if is_control && key.code == KeyCode::Char('c') {
                        KeyCode::Char('q')
                    } else {
                        key.code
                    }
                }
                // Send a key without effect, so that the screen is redrawn.
                Event::Resize(..) => KeyCode::Null,
                _ => continue,
            };
            if sender.blocking_send(key_code).is_err() {
                return;
            }
        }
    });
    keys
}

pub(crate) async fn run(global: &Global) -> Outcome {
    let what = "cannot run `quorate top`";
    if !io::stdout().is_terminal() {
        return Err(Failure::usage(what, "standard output is not a terminal")
            .hint("use `quorate cluster status` in scripts and pipelines"));
    }

    let client = client(global)?;
    let (snapshot_sender, mut snapshots) = mpsc::channel(1);
    let poll_client = client.clone();
    tokio::spawn(async move {
        let mut ticker = interval(REFRESH_INTERVAL);
        loop {
            ticker.tick().await;
            if snapshot_sender
                .send(fetch_snapshot(&poll_client).await)
                .await
                .is_err()
            {
                return;
            }
        }
    });

    let mut terminal = ratatui::try_init().map_err(|error| Failure::new(what, error))?;
    let mut keys = keys();
    let mut screen = Screen::new();
    let outcome = loop {
        if let Err(error) = terminal.draw(|frame| draw::draw(frame, &screen)) {
            break Err(Failure::new(what, error));
        }
        tokio::select! {
            Some(result) = snapshots.recv() => match result {
                Ok(snapshot) => {
                    screen.snapshot = snapshot;
                    screen.error = None;
                }
                Err(error) if error.code().is_some_and(|code| code.is_access_refused()) => {
                    break Err(client_failure(what, &error));
                }
                Err(error) => screen.error = Some(error.to_string()),
            },
            key = keys.recv() => match key {
                None | Some(KeyCode::Char('q')) if !screen.is_typing => break Ok(()),
                None => break Ok(()),
                Some(key) => {
                    if let Some(name) = screen.press(key) {
                        screen.detail_text = Some(details(&client, &screen.snapshot, screen.view, &name).await);
                    }
                }
            },
        }
    };

    ratatui::restore();
    outcome
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1;
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    use super::*;

    fn screen() -> Screen {
        let broker = |node_id, state: v1::BrokerState| v1::BrokerDescription {
            node_id,
            state: state.into(),
            leaders: node_id * 10,
            ..v1::BrokerDescription::default()
        };
        let mut screen = Screen::new();
        screen.snapshot.cluster = v1::DescribeClusterResponse {
            brokers: vec![
                broker(1, v1::BrokerState::Active),
                broker(2, v1::BrokerState::Fenced),
            ],
            findings: vec![v1::Finding {
                critical: true,
                summary: "Node 2 is down".to_owned(),
                advice: "Start it again.".to_owned(),
                ..v1::Finding::default()
            }],
            ..v1::DescribeClusterResponse::default()
        };
        let topic = |name: &str| v1::TopicSummary {
            name: name.to_owned(),
            ..v1::TopicSummary::default()
        };
        screen.snapshot.topics = vec![topic("orders"), topic("clicks")];
        screen
    }

    fn shown(screen: &Screen) -> String {
        let mut terminal = Terminal::new(TestBackend::new(80, 16)).unwrap();
        terminal.draw(|frame| draw::draw(frame, screen)).unwrap();
        terminal.backend().to_string()
    }

    #[test]
    fn the_screen_begins_with_what_is_wrong() {
        let text = shown(&screen());
        let place = |part: &str| text.find(part).unwrap_or_else(|| panic!("{part}: {text}"));
        assert!(place("Node 2 is down") < place("STATE"));
        assert!(place("Start it again.") < place("fenced"));
    }

    #[test]
    fn a_long_name_leaves_room_for_the_figures() {
        let mut screen = screen();
        screen.snapshot.topics[0].name = format!("{}-changelog", "a".repeat(200));
        screen.press(KeyCode::Char('2'));
        let text = shown(&screen);
        let found = text.lines().find(|line| line.contains("…"));
        let row = found.unwrap_or_else(|| panic!("{text}"));
        assert!(row.contains("a-changelog  0 "), "{text}");
        assert!(text.contains("LAG"), "{text}");
    }

    #[test]
    fn keys_choose_sort_and_filter_rows() {
        let mut screen = screen();
        let rows = |screen: &Screen| {
            let rows = screen.table().rows.into_iter();
            rows.map(|row| row.name).collect::<Vec<_>>()
        };
        assert_eq!(screen.press(KeyCode::Char('2')), None);
        assert_eq!(rows(&screen), ["clicks", "orders"]);
        screen.press(KeyCode::Down);
        assert_eq!(screen.press(KeyCode::Enter).as_deref(), Some("orders"));
        for key in "/cli".chars() {
            screen.press(KeyCode::Char(key));
        }
        assert_eq!(rows(&screen), ["clicks"]);
        screen.press(KeyCode::Esc);
        assert_eq!(rows(&screen).len(), 2);
        // Figures are sorted from the highest.
        screen.press(KeyCode::Char('1'));
        screen.press(KeyCode::Char('s'));
        screen.press(KeyCode::Char('s'));
        assert_eq!(rows(&screen), ["2", "1"]);
    }
}
