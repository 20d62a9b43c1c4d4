"""Converts orders for nodes of 0.13.0, which push and ask for them in `News`, with the stops apart."""

import grpc
import msgspec

from smtp_edge.control.shared_facts.journal import Page
from smtp_edge.control.shared_facts.sharing import decode_page, encode_page
from smtp_edge.features.senders.stops import STOP, Stop, decode_stop, encode_stop
from smtpmesh.feedback.v1 import feedback_pb2
from smtpmesh.senders.v1 import senders_pb2 as pb
from smtpmesh.senders.v1 import senders_pb2_grpc as pb_grpc


async def call(
    channel: grpc.aio.Channel, orders: feedback_pb2.ListFactsResponse, timeout_s: float
) -> tuple[feedback_pb2.ListFactsResponse, feedback_pb2.Receipt]:
    """Push orders, and return those of the called node with a receipt. Raises gRPC's error."""
    request = build_news(orders)
    request.wants_stops = True  # or the node would take the request for news without counts
    answer = await pb_grpc.SendersStub(channel).Exchange(request, timeout=timeout_s)
    return read_orders(answer), feedback_pb2.Receipt(is_refused=answer.refuses_stops)


def build_news(orders: feedback_pb2.ListFactsResponse) -> pb.News:
    """Build the news that carries some orders."""
    facts = decode_page(orders).facts
    stops = [pb.Stop(**msgspec.structs.asdict(order)) for order in filter(None, map(decode_stop, facts))]
    others = encode_page(Page([fact for fact in facts if fact.kind != STOP], 0))
    others.now_unix_s = orders.now_unix_s
    return pb.News(stops=stops, orders=others)


def read_orders(news: pb.News) -> feedback_pb2.ListFactsResponse:
    """Return the orders that some news carries."""
    stops = (Stop(stop.name, stop.at_unix_s, stop.stopped, stop.by, stop.reason) for stop in news.stops)
    orders = encode_page(Page(list(map(encode_stop, stops)), 0))
    orders.MergeFrom(news.orders)
    return orders
