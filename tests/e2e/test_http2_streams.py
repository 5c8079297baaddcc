"""One stream of an HTTP/2 connection must not harm the others."""

import pytest


def test_stalled_uploads_do_not_block_another_request_body(start_gateway, connect):
    connection = connect(start_gateway().plain_port)
    for _ in range(10):
        connection.send_until_stalled([connection.post("/busy", 1 << 30)])
    small = connection.post("/", 100)
    connection.h2.send_data(small.id, bytes(100), end_stream=True)
    connection.read_until(small.is_over)
    assert (small.status, small.body) == (200, b"100")


@pytest.mark.parametrize("header", [("user-agent", "reader\x1b[0m"), ("X-Upper", "a"), ("x y", "a"), ("connection", "close")])
def test_a_malformed_request_gets_400_while_another_request_continues(start_gateway, connect, header):
    connection = connect(start_gateway().plain_port)
    order = connection.post("/", 4)
    # The second request refers to the first one's entry in the HPACK table.
    for _ in range(2):
        malformed = connection.request("GET", "/", [header])
        connection.read_until(malformed.is_over)
        assert malformed.status == 400
    connection.h2.send_data(order.id, b"book", end_stream=True)
    connection.read_until(order.is_over)
    assert (order.status, order.body) == (200, b"4")


def test_downloads_that_wait_for_their_turn_do_not_time_out(start_gateway, delayed, connect):
    # The connection's window allows four frames per round trip, so each stream gets a turn about every three seconds.
    connection = connect(delayed(start_gateway(timeouts={"idle": "2s"}).plain_port))
    downloads = [connection.request("GET", "/32768") for _ in range(120)]
    connection.read_until(lambda: all(download.is_over() for download in downloads))
    assert {(download.reset, len(download.body)) for download in downloads} == {(None, 32768)}


def test_a_download_times_out_if_the_client_reads_nothing(start_gateway, connect):
    connection = connect(start_gateway(timeouts={"idle": "1s"}).plain_port)
    connection.h2.acknowledge_received_data = lambda *_: None
    downloads = [connection.request("GET", "/1000000") for _ in range(3)]
    connection.read_until(lambda: all(download.is_over() for download in downloads))
    assert all(download.reset for download in downloads)
