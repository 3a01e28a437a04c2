use std::time::{Duration, Instant};

use quorate_auth::{Login, Principal};

use crate::security::clients::list::{ClientList, ClientOrder, ClientQuery, Measure};
use crate::security::clients::table::{
    ClientTable, GUARANTEED_ROWS, MAX_IDLE_TIME, MAX_PRINCIPALS, SHARED_ROWS,
};

const BUSIEST: ClientQuery = ClientQuery {
    order: ClientOrder::Load,
    principal: None,
    limit: 10,
};

fn login(principal: &str, client_id: &str) -> Login {
    Login {
        principal: Principal::new(principal).unwrap(),
        client_id: client_id.into(),
        ..Login::anonymous([10, 0, 0, 1].into())
    }
}

/// Sends a request with each of `count` client IDs, and returns how many of them get a row of their own.
fn flood(table: &ClientTable, principal: &str, count: usize, now: Instant) -> usize {
    let rows = (0..count).map(|number| table.row(&login(principal, &number.to_string()), now));
    rows.inspect(|row| row.add(Measure::Requests, 1, now))
        .filter(|row| row.key.address.is_some())
        .count()
}

#[test]
fn a_rate_follows_the_load_within_ten_seconds() {
    let start = Instant::now();
    let at = |millis| start + Duration::from_millis(millis);
    let row = ClientTable::default().row(&login("alice", ""), start);
    let rate = |millis| row.describe(at(millis)).load.rate(Measure::Requests);

    row.add(Measure::Requests, 10, start);
    assert!(rate(1) <= 2.0, "one burst is not a high rate");
    for tick in 1..200 {
        row.add(Measure::Requests, 10, at(tick * 100));
        if tick > 50 {
            assert!((99.0..103.0).contains(&rate(tick * 100)), "tick {tick}");
        }
    }

    assert!(rate(24_000) < 60.0);
    assert!(rate(30_000) <= 0.0);
    assert_eq!(row.describe(at(30_000)).load.totals[0], 2_000);
}

#[test]
fn a_flood_of_client_ids_neither_crowds_out_others_nor_hides_its_load() {
    let now = Instant::now();
    let table = ClientTable::default();
    assert_eq!(flood(&table, "eve", SHARED_ROWS, now), SHARED_ROWS / 2);
    assert_eq!(flood(&table, "bob", 1_000, now), 1_000);

    let list = table.list(&BUSIEST, now);
    let busiest = &list.clients[0].key;
    assert_eq!((busiest.principal.as_str(), busiest.address), ("eve", None));
    assert_eq!(list.principals[0].1.totals[0], SHARED_ROWS as u64);
    assert!(list.is_truncated);

    let mut count = SHARED_ROWS / 2;
    while count > GUARANTEED_ROWS {
        count = flood(&table, &format!("accomplice-{count}"), count, now);
    }
    assert_eq!(flood(&table, "late", 100, now), GUARANTEED_ROWS);
}

#[test]
fn principals_beyond_the_limit_share_their_series_but_are_listed() {
    let now = Instant::now();
    let table = ClientTable::default();
    for number in 0..2 * MAX_PRINCIPALS {
        assert_eq!(flood(&table, &format!("user-{number}"), 1, now), 1);
    }

    let principals = table.principals();
    assert_eq!(principals.len(), MAX_PRINCIPALS + 1);
    let requests: u64 = principals.iter().map(|counters| counters.totals[0]).sum();
    assert_eq!(requests, 2 * MAX_PRINCIPALS as u64);

    table.list(&BUSIEST, now + 2 * MAX_IDLE_TIME);
    assert_eq!(table.principals(), []);
}

#[test]
fn an_idle_client_is_forgotten_unless_it_is_connected() {
    let now = Instant::now();
    let table = ClientTable::default();
    let _connected = table.row(&login("alice", "connected"), now);
    flood(&table, "bob", 3, now);

    assert_eq!(table.list(&BUSIEST, now + MAX_IDLE_TIME).clients.len(), 4);
    let later = table.list(&BUSIEST, now + 2 * MAX_IDLE_TIME);
    assert_eq!(later.clients.len(), 1);
    assert_eq!(table.principals().len(), 2, "the series remain");
}

#[test]
fn a_client_that_spreads_its_load_over_nodes_comes_first() {
    let now = Instant::now();
    let parts = ["a", "b", "c"].map(|node| {
        let table = ClientTable::default();
        let row = |client_id| table.row(&login("alice", client_id), now);
        row(node).add(Measure::Requests, 20, now);
        row("spread").add(Measure::WrittenBytes, 100_000, now);
        table.list(&BUSIEST, now)
    });

    let list = ClientList::merge(parts.into(), &BUSIEST);
    assert_eq!(
        list.clients[0].quota_command().unwrap(),
        "quorate quota set --user=alice --client-id=spread --producer-byte-rate 1MiB"
    );
    assert_eq!(list.principals[0].1.totals, [60, 0, 0, 300_000, 0]);
}

#[test]
fn hostile_names_are_safe_to_print_and_to_paste() {
    let now = Instant::now();
    let table = ClientTable::default();
    let command = |client_id| {
        let row = table.row(&login("CN=a b", client_id), now);
        row.describe(now).quota_command().unwrap()
    };
    assert_eq!(
        command("'; rm $HOME"),
        r"quorate quota set --user='CN=a b' --client-id=''\''; rm $HOME' --request-percentage 10"
    );
    for client_id in ["", "\x1b[2J", "a\nb"] {
        assert!(!command(client_id).contains("--client-id"));
    }

    let row = table.row(&login("eve", ""), now);
    for number in 0..10 {
        row.connect("kafka", &format!("{number}\x1b{}", "x".repeat(1_000)));
    }
    row.add(Measure::Requests, 1, now);
    let software = table.list(&BUSIEST, now).clients.remove(0).software;
    assert_eq!(software.len(), 3);
    for name in software {
        assert!(name.chars().count() == 64 && !name.contains('\x1b'));
    }
}
