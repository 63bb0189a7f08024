"""The requests that the proxy has seen, and the measures that scenarios take of them."""

import math
import re
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from urllib.parse import parse_qs, unquote, urlsplit

#: Dollars for one request to S3 Standard in us-east-1.
_PRICES = {"PUT": 5e-6, "POST": 5e-6, "LIST": 5e-6, "GET": 4e-7, "HEAD": 4e-7, "DELETE": 0.0}

#: A cluster uses these parts of its store on timers, and no step waits for them.
_BACKGROUND_AREAS = {
    "audit",
    "backup-roots",
    "backups",
    "dagmar-probe",
    "dagmar-store",
    "epochs",
    "history",
}


@dataclass
class Request:
    #: The HTTP method, except that listings are LIST and deletions of many objects are DELETE.
    operation: str
    #: The key of the object, or of the first of many, or the prefix of a listing.
    key: str
    #: The signature of a presigned URL. Only coordinators can make requests without one.
    signature: str | None
    #: The announced length of the body, of which `uploaded` bytes have arrived.
    length: int
    uploaded: int = 0
    downloaded: int = 0
    started: float = field(default_factory=time.monotonic)
    #: When the proxy began to send the last part of the answer, or lost the connection.
    ended: float = math.inf

    @classmethod
    def parse(cls, method: str, target: str, length: int) -> "Request":
        url = urlsplit(target)
        query = parse_qs(url.query, keep_blank_values=True)
        _bucket, _, key = unquote(url.path).lstrip("/").partition("/")

        operation = method
        if "list-type" in query:
            operation = "LIST"
            key = query.get("prefix", [""])[0]
        elif "delete" in query:
            operation = "DELETE"
        return cls(operation, key, query.get("X-Amz-Signature", [None])[0], length)

    @property
    def area(self) -> str:
        """The directory below the cluster's prefix and the namespace, such as `blobs`."""
        path = re.sub(r"^[^/]*/(namespaces/[^/]+/)?", "", self.key)
        return path.partition("/")[0]

    def is_presigned(self) -> bool:
        return self.signature is not None

    def is_for_steps(self) -> bool:
        return self.area not in _BACKGROUND_AREAS

    def is_blob(self, operation: str) -> bool:
        return self.area == "blobs" and self.operation == operation

    def is_write(self) -> bool:
        return self.operation in {"PUT", "POST", "DELETE"}


@dataclass(repr=False)
class Traffic:
    requests: list[Request] = field(default_factory=list)

    def where(self, predicate: Callable[[Request], bool]) -> "Traffic":
        return Traffic([request for request in self.requests if predicate(request)])

    def uploaded(self) -> int:
        return sum(request.uploaded for request in self.requests)

    def downloaded(self) -> int:
        return sum(request.downloaded for request in self.requests)

    def moved(self) -> int:
        return self.uploaded() + self.downloaded()

    def has_ended(self) -> bool:
        return all(request.ended < math.inf for request in self.requests)

    def dollars(self) -> float:
        return sum(_PRICES[request.operation] for request in self.requests)

    def most_at_once(self) -> int:
        most = 0
        open_requests: list[Request] = []
        for request in sorted(self.requests, key=lambda request: request.started):
            open_requests = [other for other in open_requests if other.ended > request.started]
            open_requests.append(request)
            most = max(most, len(open_requests))
        return most

    def most_in_series(self) -> int:
        """Counts the longest sequence in which each request starts after the previous has ended."""
        count = 0
        previous_end = -math.inf
        for request in sorted(self.requests, key=lambda request: request.ended):
            if request.started >= previous_end:
                count += 1
                previous_end = request.ended
        return count

    def __len__(self) -> int:
        return len(self.requests)

    def __repr__(self) -> str:
        kinds = Counter(f"{request.operation} {request.area}" for request in self.requests)
        details = ", ".join(f"{count} {kind}" for kind, count in kinds.most_common(10))
        return f"{len(self)} requests ({details})"
