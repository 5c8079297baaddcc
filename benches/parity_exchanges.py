"""Generates the routes, the requests and the extension's answers for envoy_parity.py.

A comment that begins with "Difference" marks where a deliberate difference from Envoy is avoided.
"""

import random
from dataclasses import dataclass, field
from typing import Any

Json = dict[str, Any]
Headers = list[tuple[str, str]]

MODES = {"none": "NONE", "buffered": "BUFFERED", "streamed": "STREAMED", "full_duplex": "FULL_DUPLEX_STREAMED"}
SIDES = ("request", "response")
NAMES = ["x-a", "x-b", "x-c"]
SIDE_NAMES = {"request": [*NAMES, "cookie"], "response": [*NAMES, "set-cookie"]}
VALUES = ["a=1", "b=2", "two words", "x,y", "Zoë"]
BODIES = [b"order", b'{"card": "100% \xc3\xa4"}', b"\0\0\0\0\x02\x08\x01", b"\xff\xfe binary", b"long " * 150 + b"text"]
APPEND: Json = {"append": {"value": True}}
OVERWRITES: list[Json] = [{"append": {"value": False}}, {"append_action": "OVERWRITE_IF_EXISTS_OR_ADD"}]
# Difference: Envoy honours these only in `response_headers_to_add`.
CONDITIONS: list[Json] = [{"append_action": "ADD_IF_ABSENT"}, {"append_action": "OVERWRITE_IF_EXISTS"}]
STATUSES = [200, 302, 400, 401, 403, 404, 413, 429, 500, 503]


@dataclass
class Route:
    name: str
    kind: str
    policies: dict[str, Json]


@dataclass
class Message:
    headers: Headers = field(default_factory=list)
    body: bytes = b""
    trailers: Headers = field(default_factory=list)


@dataclass
class Exchange:
    route: Route
    is_http2: bool
    request: Message
    response: Message
    # The answers by the name of an `ext_authz` policy, or by the kind of a processor's message. A string ends the call with that status.
    answers: dict[str, Json | str]


class Generator(random.Random):
    def chance(self, probability: float) -> bool:
        return self.random() < probability

    def some(self, probability: float, **fields: object) -> Json:
        return {name: value for name, value in fields.items() if self.chance(probability)}

    def route(self, name: str) -> Route:
        if self.chance(0.35):
            names = [f"{name}-{index}" for index in range(self.choice([1, 1, 2]))]
            policies = {own: {"context": {"policy": own}, **self.some(0.4, body=4096, fail_open=True)} for own in names}
            return Route(name, "ext_authz", policies)
        modes = {f"{side}_body": self.choice(list(MODES)) for side in SIDES}
        keys = self.some(0.3, trailers=True, allow_mode_override=True, fail_open=True, response_headers=False)
        # Difference: a `full_duplex` body cannot fail open, and trailers are sent only with their body.
        if "full_duplex" in modes.values():
            keys.pop("fail_open", None)
        if "allow_mode_override" in keys:
            keys.pop("trailers", None)
        return Route(name, "ext_proc", {name: modes | keys})

    def exchange(self, route: Route) -> Exchange:
        protocol = self.choice(["http1", "http2", "grpc"])
        method = "POST" if protocol == "grpc" else self.choice(["GET", "POST", "PUT"])
        path = self.choice(["/", "/a%20b", "/a?b=1", "/a?z=1&b=%26&b=3"])
        head = [(":method", method), (":scheme", "http"), (":authority", route.name), (":path", path)]
        head += [
            (name, "192.0.2.9") for name in ("x-envoy-external-address", "x-envoy-internal", "x-envoy-original-path") if self.chance(0.1)
        ]
        content_type = [("content-type", "application/grpc" if protocol == "grpc" else "text/html")]
        # Difference: a client's trailers pass only processors that receive the body.
        keeps_trailers = all(policy.get("request_body", "none") != "none" for policy in route.policies.values())
        head += [*content_type, ("x-list", "1"), ("cookie", "session=1")]
        request = self.message("request", head, method != "GET", protocol == "http2" and keeps_trailers)
        status = "200" if protocol == "grpc" else self.choice(["200", "404"])
        response = self.message(
            "response", [(":status", status), *content_type], protocol == "grpc" or self.chance(0.8), protocol == "http2"
        )
        if protocol == "grpc":
            response.trailers = [("grpc-status", self.choice(["0", "5"]))]
        if route.kind == "ext_authz":
            answers = {name: self.decision() for name in route.policies}
        else:
            policy = route.policies[route.name]
            answers = {
                f"{side}_{part}": self.answer(policy, side, part, message)
                for side, message in zip(SIDES, (request, response), strict=True)
                for part in ("headers", "body", "trailers")
            }
        return Exchange(route, protocol != "http1", request, response, answers)

    def message(self, side: str, head: Headers, has_body: bool, may_have_trailers: bool) -> Message:
        # Difference: Envoy joins several lines of cookies with a comma.
        names = NAMES if side == "request" else SIDE_NAMES[side]
        headers = head + [(self.choice(names), self.choice(VALUES)) for _ in range(self.randrange(5))]
        trailers = [("x-a", "sum")] if has_body and may_have_trailers and self.chance(0.5) else []
        return Message(headers, self.choice(BODIES) if has_body else b"", trailers)

    def header_options(self, names: list[str], actions: list[Json], is_raw: bool = False) -> list[Json]:
        # Difference: Envoy groups a decision's headers by their action, so each name has only one action here.
        action_of = {name: self.choice(actions) for name in names}

        def option(name: str) -> Json:
            value = "" if name in NAMES and self.chance(0.1) else self.choice(VALUES)
            header = {"key": name, **({"raw_value": value.encode()} if is_raw else {"value": value})}
            return {"header": header, **action_of[name], **self.some(0.2, keep_empty_value=True)}

        return [option(name) for name in self.choices(names, k=self.randint(1, 3))]

    def decision(self) -> Json | str:
        if self.chance(0.05):
            return "INTERNAL"
        metadata = self.some(0.1, dynamic_metadata={"score": 1})
        if self.chance(0.3):
            headers = self.header_options(SIDE_NAMES["response"], [{}, *OVERWRITES])
            denial = self.some(0.7, status={"code": self.choice(STATUSES)}, headers=headers, body="100% nö\n")
            status = {"code": self.choice([7, 16]), **self.some(0.2, message="rule 17", details=[{"type_url": "rule"}])}
            return {"status": status, **self.some(0.9, denied_response=denial), **metadata}
        if self.chance(0.05):
            return {"status": {"code": 13}, "error_response": {}}
        changes = self.some(
            0.4,
            # Difference: Envoy appends only to a header that the request has.
            headers=self.header_options(NAMES, [{}, *OVERWRITES]) + self.header_options(["x-list", "cookie"], [{}, APPEND]),
            headers_to_remove=self.sample([*NAMES, "host", ":path"], 2),
            response_headers_to_add=self.header_options(SIDE_NAMES["response"], [{}, APPEND, *OVERWRITES, *CONDITIONS]),
            query_parameters_to_set=[{"key": self.choice("bcz"), "value": self.choice(["", "a%40b", "a+b", "a@b/c=d"])} for _ in range(2)],
            query_parameters_to_remove=[self.choice("bcz")],
        )
        return {**self.some(0.9, status={"code": 0}, ok_response=changes | self.some(0.1, dynamic_metadata={"score": 1})), **metadata}

    def header_mutation(self, names: list[str], has_default_action: bool = True) -> Json:
        options = self.header_options(names, [APPEND, *OVERWRITES, *([{}] if has_default_action else [])], is_raw=True)
        return self.some(0.6, set_headers=options, remove_headers=self.sample([*names, "host", ":path"], 2))

    def mode_override(self) -> Json:
        modes: Json = {}
        for side in SIDES:
            body = self.choice(["NONE", "BUFFERED", "STREAMED", "BUFFERED_PARTIAL"])
            header, trailer = self.choices(["DEFAULT", "SEND", "SKIP"], k=2)
            modes |= {
                f"{side}_header_mode": header,
                f"{side}_body_mode": body,
                f"{side}_trailer_mode": "SKIP" if body == "NONE" else trailer,
            }
        return modes

    def answer(self, policy: Json, side: str, part: str, message: Message) -> Json | str:
        is_full_duplex = policy[f"{side}_body"] == "full_duplex"
        # Difference: gogate holds back the head of a streamed body in more cases. Envoy needs to have sent that head to the processor.
        has_head = side == "request" or (policy.get("response_headers", True) and not policy.get("allow_mode_override"))
        is_head_held = part == "headers" or (part == "body" and has_head)
        if is_head_held and self.chance(0.05):
            return "INTERNAL" if is_full_duplex else self.choice(["OK", "INTERNAL"])
        if is_head_held and self.chance(0.08):
            # Difference: a repeated header without an action keeps all its values.
            headers = self.header_mutation(SIDE_NAMES["response"], has_default_action=False)
            fields = self.some(0.5, headers=headers, body=self.choice(BODIES), grpc_status={"status": 9}, details="rule")
            return {"immediate_response": {"status": {"code": self.choice(STATUSES)}, **fields}}
        extras = self.some(0.05, dynamic_metadata={"waf": {"score": 1}}, request_drain=True, override_message_timeout={"seconds": 9})
        extras |= self.some(0.4 if policy.get("allow_mode_override") else 0.05, mode_override=self.mode_override())
        if part == "trailers":
            return {f"{side}_trailers": {"header_mutation": self.header_mutation(NAMES)}, **extras}
        mutation = self.header_mutation(SIDE_NAMES[side])
        name = ""
        if self.chance(0.2):
            choices = (
                [(":path", b"/new?a=%20"), (":method", b"PATCH"), (":authority", b"other")] if side == "request" else [(":status", b"201")]
            )
            name, value = self.choice(choices)
            mutation.setdefault("set_headers", []).append({"header": {"key": name, "raw_value": value}})
        common = self.some(0.4 if is_head_held else 0, header_mutation=mutation)
        common |= self.some(0.05, clear_route_cache=True, trailers={"headers": [{"key": "x-c", "raw_value": b"1"}]})
        # Difference: a replaced body loses its trailers.
        is_replaceable = not message.trailers and not is_full_duplex
        if self.chance(0.5) if part == "body" else is_replaceable and self.chance(0.2):
            bodies = [{"body": self.choice(BODIES)}, {"clear_body": self.chance(0.7)}]
            common |= self.some(0.8, body_mutation=self.choice(bodies)) | self.some(
                0.1 if part == "body" else 0.7, status="CONTINUE_AND_REPLACE"
            )
        # Difference: with CONTINUE_AND_REPLACE, Envoy allows a new method.
        if name == ":method":
            common.pop("status", None)
        return {f"{side}_{part}": {"response": common}, **extras}
