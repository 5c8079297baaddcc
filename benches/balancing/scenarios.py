"""Situations in which a load balancer can fail requests or send them to the wrong instance.

The first line of each scenario's docstring is its row in docs/design/benchmarks.md. The rest says what counts as misdirected.
"""

import asyncio
import dataclasses
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

from .clients import Clients, Response, failures
from .instances import Fault, Instance, healthy_instances, start_instances
from .paused_calls import failures_beside_paused_streams, grpc_service
from .proxies import Setup


@dataclasses.dataclass(frozen=True)
class Score:
    failed: int = 0
    misdirected: int = 0

    @property
    def total(self) -> int:
        return self.failed + self.misdirected


class StartProxy(Protocol):
    """Starts the proxy under test, which runs until the scenario ends."""

    async def __call__(self, setup: Setup) -> Clients: ...


Play = Callable[[StartProxy], Awaitable[Score]]


@dataclasses.dataclass(frozen=True)
class Scenario:
    play: Play
    # The highest total that gogate may have. A limit above 0 leaves a margin for a slow machine.
    limit: int


SCENARIOS: dict[str, Scenario] = {}


def scenario(limit: int = 0) -> Callable[[Play], Play]:
    def register(play: Play) -> Play:
        SCENARIOS[play.__name__] = Scenario(play, limit)
        return play

    return register


def ports(instances: Sequence[Instance]) -> list[int]:
    return [instance.port for instance in instances]


def above_share(instances: Sequence[Instance], path: str, weights: Sequence[int] = ()) -> int:
    """Returns how many requests the instances have received beyond their shares."""
    counts, weights = [instance.received[path] for instance in instances], weights or [1] * len(instances)
    return sum(max(0, count - math.ceil(sum(counts) * weight / sum(weights))) for count, weight in zip(counts, weights, strict=True))


async def during(traffic: Awaitable[list[Response]], *steps: tuple[float, Callable[[], object]]) -> list[Response]:
    """Performs each step after its pause in seconds, while the traffic runs."""
    task = asyncio.ensure_future(traffic)
    for pause_s, step in steps:
        await asyncio.sleep(pause_s)
        if asyncio.iscoroutine(result := step()):
            await result
    return await task


@scenario(limit=15)
async def long_polls(start: StartProxy) -> Score:
    """Six long polls are open; 150 pages for three instances

    A page is misdirected if its instance has already received a third of the pages.
    """
    instances = await healthy_instances(3)
    clients = await start(Setup(ports(instances), checks_health=True))
    for _ in range(6):
        await clients.send("/poll")
    await asyncio.sleep(1)
    return Score(failures(await clients.arrivals("/", 150, 50)), above_share(instances, "/"))


@scenario()
async def event_streams(start: StartProxy) -> Score:
    """2,300 event streams stay open; 50 pages"""
    clients = await start(Setup(ports(await healthy_instances(1))))
    responses: list[Response] = []
    for _ in range(46):
        responses += await asyncio.gather(*(clients.request("/events", stays=True) for _ in range(50)))
    return Score(failures(responses + await clients.arrivals("/", 50)))


@scenario()
async def paused_streams(start: StartProxy) -> Score:
    """600 gRPC streams are paused; 20 other calls"""
    async with grpc_service() as service:
        clients = await start(Setup([service.port], is_grpc=True))
        return Score(await failures_beside_paused_streams(service, clients.port, streams=600, calls=20))


@scenario()
async def long_jobs(start: StartProxy) -> Score:
    """Least connections; 16 long jobs for 16 instances

    A job is misdirected if its instance already has one.
    """
    instances = await healthy_instances(16)
    clients = await start(Setup(ports(instances), least_connections=True))
    return Score(failures([await clients.request("/events", stays=True) for _ in instances]), above_share(instances, "/events"))


@scenario(limit=15)
async def slow_instance(start: StartProxy) -> Score:
    """Least connections; one of three instances needs 1.5 s; 150 requests

    Every request to the slow instance is misdirected.
    """
    instances = await start_instances(Instance(), Instance(), Instance(delay_s=1.5))
    clients = await start(Setup(ports(instances), least_connections=True))
    return Score(failures(await clients.arrivals("/", 150, 25)), instances[2].received["/"])


@scenario(limit=120)
async def retry_storm(start: StartProxy) -> Score:
    """All instances respond with 503; 500 requests with retries

    All requests must fail, so only the retries are counted, as misdirected.
    """
    instances = await start_instances(*(Instance(fault=Fault.ERRORS) for _ in range(3)))
    await (await start(Setup(ports(instances), retries=True))).arrivals("/", 500, 200)
    return Score(misdirected=max(0, sum(instance.received["/"] for instance in instances) - 500))


@scenario()
async def full_instance(start: StartProxy) -> Score:
    """Downloads fill one of three instances; 60 pages

    A page is misdirected if the full instance receives it.
    """
    full, *idle = instances = await healthy_instances(3)
    clients = await start(Setup(ports(instances), max_requests=4))
    for _ in range(100):
        if len(full.streams) < 4:
            await clients.request("/events", stays=True, patience_s=0.5)
            for instance in idle:
                instance.end_streams()
    return Score(failures(await clients.arrivals("/", 60, 30, patience_s=5)), full.received["/"])


@scenario()
async def small_service(start: StartProxy) -> Score:
    """A service takes four requests at a time; 80 arrive at once

    A request is misdirected if it arrives while four are in progress.
    """
    [instance] = await healthy_instances(1, delay_s=0.1)
    responses = await (await start(Setup([instance.port], max_requests=4))).arrivals("/", 80)
    return Score(failures(responses), sum(others >= 4 for others in instance.concurrency))


@scenario(limit=2)
async def noisy_client(start: StartProxy) -> Score:
    """One client queues 200 requests at that service; another sends ten, and waits 2 s for each

    Only the second client's requests count. One is misdirected if it arrives while four are in progress.
    """
    [instance] = await healthy_instances(1, delay_s=0.1)
    clients = await start(Setup([instance.port], max_requests=4))
    for _ in range(200):
        await clients.send("/flood", source="127.0.0.2")
    responses = await clients.arrivals("/", 10, 5, patience_s=2)
    return Score(failures(responses), min(instance.received["/"], sum(others >= 4 for others in instance.concurrency)))


@scenario()
async def impatient_clients(start: StartProxy) -> Score:
    """40 clients give up while a service is full; 20 come afterwards

    A request is misdirected if it is sent although the service is full, or its client has left.
    """
    [instance] = await healthy_instances(1, delay_s=0.05)
    clients = await start(Setup([instance.port], max_requests=4))
    for _ in range(4):
        await clients.request("/events", stays=True, patience_s=2)
    await clients.arrivals("/abandoned", 40, patience_s=0.5)
    await asyncio.sleep(1)
    instance.end_streams()
    return Score(failures(await clients.arrivals("/", 20)), instance.received["/abandoned"])


@scenario()
async def weights(start: StartProxy) -> Score:
    """Weights 5, 1 and 1; 70 requests

    A request is misdirected if its instance has already received its share.
    """
    instances = await healthy_instances(3)
    clients = await start(Setup(ports(instances), weights=[5, 1, 1]))
    return Score(failures(await clients.arrivals("/", 70, 70)), above_share(instances, "/", [5, 1, 1]))


@scenario(limit=3)
async def rolling_deployment(start: StartProxy) -> Score:
    """Three instances restart in turn; 300 POSTs"""
    instances = await healthy_instances(3, delay_s=0.02)
    clients = await start(Setup(ports(instances), checks_health=True, retries=True))
    steps = [step for own in instances for step in ((0.6, own.stop_accepting), (0.8, own.kill), (0.3, own.start))]
    return Score(failures(await during(clients.arrivals("/", 300, 50, "POST"), *steps)))


@scenario(limit=30)
async def cold_instance(start: StartProxy) -> Score:
    """A third instance starts, with a slow start of 20 s; 200 requests in the first 4 s

    Every request to the cold instance is misdirected, although a few are needed to warm it up.
    """
    instances = [*await healthy_instances(2), cold := Instance()]
    clients = await start(Setup(ports(instances), checks_health=True, slow_start_s=20))
    await clients.arrivals("/before", 30, 30)
    await cold.start()
    return Score(failures(await clients.arrivals("/", 200, 50)), cold.received["/"])


@scenario(limit=10)
async def flapping_instance(start: StartProxy) -> Score:
    """One of three instances closes all connections in every other second; 300 requests with retries

    A request is misdirected if the instance receives it and closes the connection.
    """
    flapping, *_ = instances = await healthy_instances(3)
    clients = await start(Setup(ports(instances), checks_health=True, retries=True, errors_to_eject=1))

    def toggle() -> None:
        flapping.fault = Fault.RESETS if flapping.fault is Fault.NONE else Fault.NONE

    responses = await during(clients.arrivals("/", 300, 50), *[(1.0, toggle)] * 5)
    return Score(failures(responses), flapping.received["/"] - len(flapping.concurrency))


@scenario(limit=10)
async def fails_fast(start: StartProxy) -> Score:
    """Least connections; one of three instances passes its check but responds with 503 at once; 200 POSTs"""
    instances = await start_instances(Instance(fault=Fault.ERRORS), Instance(delay_s=0.1), Instance(delay_s=0.1))
    clients = await start(Setup(ports(instances), least_connections=True, checks_health=True, errors_to_eject=5))
    return Score(failures(await clients.arrivals("/", 200, 50, "POST")))


@scenario(limit=25)
async def frozen_instance(start: StartProxy) -> Score:
    """One of three instances freezes; 250 POSTs, which cannot be retried"""
    frozen, *_ = instances = await healthy_instances(3)
    clients = await start(Setup(ports(instances), checks_health=True, timeout_s=2))

    def freeze() -> None:
        frozen.fault = Fault.FROZEN

    return Score(failures(await during(clients.arrivals("/", 250, 50, "POST"), (1, freeze))))


@scenario(limit=25)
async def black_hole(start: StartProxy) -> Score:
    """The machine of one of three instances vanishes; 250 requests with retries

    A request is misdirected if it succeeds only after a timeout.
    """
    instances = await healthy_instances(3)
    clients = await start(Setup(ports(instances), checks_health=True, retries=True, timeout_s=2))
    responses = await during(clients.arrivals("/", 250, 50), (1, instances[0].vanish))
    return Score(failures(responses), sum(response.status == 200 and response.seconds > 0.95 for response in responses))


@scenario()
async def mass_failure(start: StartProxy) -> Score:
    """Eight of ten instances die at once; 100 POSTs"""
    instances = await healthy_instances(10)
    clients = await start(Setup(ports(instances), checks_health=True))
    await clients.arrivals("/before", 20, 50)
    for instance in instances[:8]:
        instance.kill()
    await asyncio.sleep(0.05)
    return Score(failures(await clients.arrivals("/", 100, 100, "POST")))


@scenario(limit=50)
async def total_outage(start: StartProxy) -> Score:
    """All three instances return after an outage of 2 s; 150 requests from then on

    A request is misdirected if its instance has already received a third of them.
    """
    instances = await healthy_instances(3)
    clients = await start(Setup(ports(instances), checks_health=True, retries=True))
    for instance in instances:
        instance.kill()
    outage = asyncio.create_task(clients.arrivals("/outage", 95, 50, patience_s=0.1))
    await asyncio.sleep(2)
    await start_instances(*instances)
    responses = await clients.arrivals("/", 150, 50)
    await outage
    return Score(failures(responses), above_share(instances, "/"))


@scenario(limit=25)
async def backup(start: StartProxy) -> Score:
    """The only primary dies, and returns after 2 s; 250 POSTs

    A request is misdirected if the backup receives it more than half a second after the primary has returned.
    """
    primary, spare = instances = await healthy_instances(2)
    clients = await start(Setup(ports(instances), has_backup=True, checks_health=True))
    await clients.arrivals("/before", 10, 50)
    primary.kill()
    await asyncio.sleep(0.05)
    responses = await clients.arrivals("/outage", 100, 50, "POST")
    await primary.start()
    responses += await clients.arrivals("/returning", 25, 50, "POST")
    return Score(failures(responses + await clients.arrivals("/", 125, 50, "POST")), spare.received["/"])
