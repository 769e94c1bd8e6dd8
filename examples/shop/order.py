"""Places an order through an outbox, and shows its progress: `python order.py [PHOTOS]`."""

import argparse
import sqlite3
from contextlib import closing

from shop import Order, accept, invoice, jobs, summary

TABLES = """
create table if not exists orders (number integer primary key autoincrement, photos integer);
create table if not exists outbox (number integer primary key references orders);
"""


def place(database: sqlite3.Connection, photos: int) -> int:
    """Stores the order and its entry in the outbox in one transaction. It needs no cluster."""
    with database:
        insert = "insert into orders (photos) values (?) returning number"
        [(number,)] = database.execute(insert, [photos])
        database.execute("insert into outbox values (?)", [number])
    return int(number)


def relay(database: sqlite3.Connection) -> None:
    """Sends all that the outbox has. After a crash before the delete, the name stops the copy."""
    waiting = "select number, photos from outbox join orders using (number) order by number"
    for number, photos in database.execute(waiting).fetchall():
        accept.options(dedup_key=str(number)).send(Order(number, photos))
        with database:
            database.execute("delete from outbox where number = ?", [number])


def show_progress(number: int) -> None:
    batch = invoice.find(dedup_key=str(number), timeout="1m").result()
    for counts in jobs.client().watch_batch(batch):
        done, total = counts.succeeded, counts.total or 1
        print(f"\r[{'#' * (20 * done // total):20}] {done}/{total}", end="", flush=True)
    print()
    if counts.state == "failed":
        raise SystemExit("a thumbnail has failed: swarmmq dlq ls shop.thumbnail")
    print(summary.find(dedup_key=str(number), timeout="1m").result())


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("photos", type=int, nargs="?", default=100)
    photos = parser.parse_args().photos
    with closing(sqlite3.connect("shop.sqlite")) as database:
        database.executescript(TABLES)
        number = place(database, photos)
        relay(database)
    show_progress(number)
