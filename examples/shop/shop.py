"""The jobs of a photo shop. Run them with `swarmmq-worker shop:jobs`."""

from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import swarmmq
from swarmmq import Job

jobs = swarmmq.Jobs()
OUT = Path("out")


@dataclass(frozen=True)
class Order:
    number: int
    photos: int


@jobs.job("shop.order")
def accept(job: Job, order: Order) -> None:
    job.then(charge, order, cents=order.photos * 15)


@jobs.job("shop.charge", attempts=5)
def charge(job: Job, order: Order, cents: int) -> None:
    # After a crash or a failure further down, the next attempt gets the stored payment.
    payment = job.step("pay", pay, cents, idempotency_key=job.id)
    job.then(invoice.options(dedup_key=str(order.number)), order, cents, payment)


@jobs.job("shop.invoice")
def invoice(job: Job, order: Order, cents: int, payment: str) -> str:
    """Returns the id of the batch, for the progress bar."""
    write(f"{order.number}/invoice.txt", f"{cents} cents, paid by {payment}")
    thumbnails = [thumbnail.bind(order.number, photo) for photo in range(order.photos)]
    done = summary.options(dedup_key=str(order.number)).bind(order.number)
    return job.then_batch(thumbnails, on_success=done)


@jobs.job("shop.thumbnail", keep=0)
def thumbnail(number: int, photo: int) -> None:
    write(f"{number}/{photo}.thumbnail", "a small picture")


@jobs.job("shop.summary")
def summary(number: int) -> str:
    return f"order {number}: {len(list(OUT.glob(f'{number}/*.thumbnail')))} thumbnails"


@jobs.job("shop.report")
def report(job: Job) -> None:
    day = (job.tick or datetime.now(UTC)).date()
    write(f"report-{day}.txt", f"invoices: {len(list(OUT.glob('*/invoice.txt')))}")


jobs.schedule("0 2 * * *", report.bind(), zone="Europe/Berlin", name="nightly")


def pay(cents: int, idempotency_key: str) -> str:
    """Stands for a payment provider, which charges once for each key."""
    write(f"payments/{idempotency_key}", str(cents))
    return f"payment-{idempotency_key}"


def write(name: str, text: str) -> None:
    """A job can run twice, and writing a file again does no harm."""
    (OUT / name).parent.mkdir(parents=True, exist_ok=True)
    (OUT / name).write_text(text)
