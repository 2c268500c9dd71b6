"""A small S3 server in memory. It checks signatures, lists a few objects at a time, and misbehaves on request.

Its arguments are HOST:PORT, the key, the secret, its faults as JSON, and how many objects it lists at a time. `PUT
/faults` changes the faults: each with how often it happens, such as 9 for every ninth time. `GET /uploads` has the
ids of the uploads that are open, `GET /parts` the sizes of the parts that files were made of. `PUT /load` and `PUT
/save` copy a bucket from and to a directory. `GET /traffic` counts the requests by kind, and the bytes of
all responses. `PUT /tls` adds a port with HTTPS.

Like S3, it responds with 409 to a conditional write while another one of that object is in progress. After `PUT
/rate-limit`, it responds with 429 to a second write of an object within a second, like Google Cloud Storage and R2.

It enforces which headers of server-side encryption each operation needs or may not have. `GET /operations` lists the
operations that have passed that check, and `GET /keys` the keys that objects are encrypted with.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import itertools
import json
import re
import ssl
import sys
import threading
import time
from collections import Counter
from dataclasses import dataclass, field
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, quote, unquote, urlsplit
from xml.sax.saxutils import escape

PAGE = int(sys.argv[5]) if len(sys.argv) > 5 else 7
# An allowance for the headers of a response.
HEADER_BYTES = 500
FAULTS = {
    "refuse": "responds with 503 SlowDown",
    "cut": "breaks the connection in the middle of a body that it sends",
    "drop": "breaks the connection in the middle of a body that it gets",
    "silence": "takes a request and never responds",
    "forget": "forgets an upload when its second part comes",
    "deaf": "takes a request, does it, and breaks the connection without a response",
    "plain": "doesn't know If-None-Match",
    "unconditional": "ignores If-None-Match, and overwrites the object",
    "pages": "refuses files with pages",
    "stall": "refuses to complete an upload in parts, and to begin another one meanwhile",
    "blocks": "breaks the connection when it completes an upload, and answers the repetition as Azure does",
    "cold": "refuses to read the files of the database `cold` that it has now, as if they were in Glacier",
    "aged": "refuses to read the snapshots that it has now, as if a lifecycle rule had moved them to Glacier",
    "sealed": "refuses to read any snapshot, as if its key were missing",
    "denied": "refuses to write the files of the database `denied`",
    "unreadable": "refuses to read the files of the database `denied`",
    "lock": "has Object Lock, and so requires a checksum with each file",
    "whole": "responds to a request for a range with status 200",
    "slow": "takes a second for each MiB",
    "put-latency": "takes this many milliseconds for each write",
    "journal": "holds each write of a journal for as long as this fault lasts",
    "quire.json": "holds each write of the manifest in the same way",
    "latency": "takes this many milliseconds for each request",
}
CONTROLS = "faults", "rate-limit", "uploads", "parts", "traffic", "load", "save", "tls", "operations", "keys"
SSE = "x-amz-server-side-encryption"
# The only key that KMS has.
KMS_KEY = "alias/archive"
# A status, a code and a message.
Refusal = tuple[int, str, str]


@dataclass
class Upload:
    key: str
    encryption: str
    has_checksum: bool
    parts: dict[int, bytes] = field(default_factory=dict)


objects: dict[str, bytes] = {}
# When each object was written. Those from `/load` are as old as the server.
modified: dict[str, float] = {}
STARTED = time.time()
# The key of each encrypted object: `sse-c MD5`, or `aws:kms ID`.
encrypted: dict[str, str] = {}
operations: set[str] = set()
uploads: dict[str, Upload] = {}
made_of: dict[str, list[int]] = {}
cold: set[str] = set()
# The objects with a conditional write in progress.
creating: set[str] = set()
has_rate_limit = threading.Event()
faults: dict[str, int] = {}
counts = {name: itertools.count(1) for name in FAULTS}
traffic: Counter[str] = Counter()
numbers = itertools.count(1)
lock = threading.RLock()


def happens(fault: str) -> bool:
    """Whether it is time for a fault again."""
    interval = faults.get(fault, 0)
    return interval > 0 and next(counts[fault]) % interval == 0


def etag(key: str, content: bytes) -> str:
    """Not the content's MD5. That of an encrypted object changes with each write."""
    salt = str(modified.get(key)).encode() if encrypted.get(key) else b""
    return f'"{hashlib.sha256(content + salt).hexdigest()[:32]}"'


def signature(secret: str, date: str, scope: list[str], canonical: str) -> str:
    key = ("AWS4" + secret).encode()
    for part in scope:
        key = hmac.new(key, part.encode(), hashlib.sha256).digest()
    digest = hashlib.sha256(canonical.encode()).hexdigest()
    text = "\n".join(["AWS4-HMAC-SHA256", date, "/".join(scope), digest])
    return hmac.new(key, text.encode(), hashlib.sha256).hexdigest()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    # A body would otherwise wait 40 ms for the acknowledgement of its headers.
    disable_nagle_algorithm = True

    def log_message(self, *_: object) -> None:
        pass

    def is_signed(self, body: bytes) -> bool:
        """By AWS's rules for version 4 of its signatures."""
        given = self.headers.get("authorization", "")
        pattern = r"AWS4-HMAC-SHA256 Credential=([^/]+)/(\S+), ?SignedHeaders=(\S+), ?Signature=(\w+)"
        found = re.fullmatch(pattern, given)
        if not found or found[1] != sys.argv[2]:
            return False
        url = urlsplit(self.path)
        names = found[3].split(";")
        pairs = sorted(part if "=" in part else part + "=" for part in url.query.split("&") if part)
        headers = "".join(f"{name}:{self.headers[name].strip()}\n" for name in names)
        payload = self.headers["x-amz-content-sha256"]
        if payload not in ("UNSIGNED-PAYLOAD", hashlib.sha256(body).hexdigest()):
            return False
        canonical = "\n".join([self.command, url.path, "&".join(pairs), headers, found[3], payload])
        return found[4] == signature(sys.argv[3], self.headers["x-amz-date"], found[2].split("/"), canonical)

    def reply(self, code: int, body: bytes = b"", **headers: str) -> None:
        kind = "LIST" if "list-type" in self.path else self.command
        with lock:
            traffic[f"{kind} {code}"] += 1
            traffic["bytes"] += HEADER_BYTES + (0 if kind == "HEAD" else len(body))
        self.send_response(code)
        for name, value in headers.items():
            self.send_header(name.replace("_", "-"), value)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        if self.command == "HEAD":
            return
        if self.command == "GET" and len(body) > 1 and code < 300 and happens("cut"):
            self.wfile.write(body[: len(body) // 2])
            self.close_connection = True
        else:
            self.wfile.write(body)

    def refuse(self, code: int, name: str, message: str = "", details: str = "") -> None:
        self.reply(code, f"<Error><Code>{name}</Code><Message>{message or name}</Message>{details}</Error>".encode())

    def serve(self) -> None:
        size = int(self.headers.get("content-length") or 0)
        if self.path.removeprefix("/") in CONTROLS:
            return self.control(self.rfile.read(size))
        if size > 1 and happens("drop"):
            self.rfile.read(size // 2)
            self.close_connection = True
            return None
        body = self.rfile.read(size)
        if not self.is_signed(body):
            echo = "".join(f"{name}:{value}\n" for name, value in self.headers.items() if SSE in name)
            return self.refuse(403, "SignatureDoesNotMatch", details=f"<CanonicalRequest>{echo}</CanonicalRequest>")
        time.sleep(faults.get("latency", 0) / 1000)
        if happens("silence"):
            # Until the client gives up.
            self.connection.recv(1)
            self.close_connection = True
            return None
        if happens("refuse"):
            return self.refuse(503, "SlowDown")
        if "slow" in faults:
            time.sleep(len(body) / (1 << 20))
        return self.perform(body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve

    def control(self, body: bytes) -> None:
        """Serves a test's control requests."""
        args = json.loads(body or "{}")
        if self.command == "PUT" and self.path == "/faults":
            faults.clear()
            faults.update(args)
            cold.clear()
            cold.update(key for key in list(objects) if "cold" in faults and "/cold/" in key)
            cold.update(key for key in list(objects) if "aged" in faults and "/0009/" in key)
            modified.update({key: STARTED - 40 * 86400 for key in cold if "aged" in faults})
        elif self.path == "/rate-limit":
            has_rate_limit.set()
        elif self.path == "/load":
            for file in Path(args["directory"]).rglob("*.*"):
                objects[f"{args['bucket']}/{file.relative_to(args['directory'])}"] = file.read_bytes()
        elif self.path == "/save":
            for key, found in list(objects.items()):
                bucket, _, name = key.partition("/")
                if bucket == args["bucket"]:
                    file = Path(args["directory"], name)
                    file.parent.mkdir(parents=True, exist_ok=True)
                    file.write_bytes(found)
        elif self.path == "/tls":
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(args["pem"])
            secure = ThreadingHTTPServer((sys.argv[1].rpartition(":")[0], args["port"]), Handler)
            secure.socket = context.wrap_socket(secure.socket, server_side=True, do_handshake_on_connect=False)
            threading.Thread(target=secure.serve_forever, daemon=True).start()
        state = {
            "/uploads": list(uploads),
            "/parts": made_of,
            "/traffic": dict(traffic),
            "/operations": sorted(operations),
            "/keys": sorted(set(encrypted.values())),
        }.get(self.path, faults)
        body = json.dumps(state).encode()
        self.send_response(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def perform(self, body: bytes) -> None:
        url = urlsplit(self.path)
        key = unquote(url.path).lstrip("/")
        query = {name: values[0] for name, values in parse_qs(url.query, keep_blank_values=True).items()}
        operation = self.operation(query)
        refusal = self.check_headers(operation) or self.check_key(operation, key, query)
        if refusal:
            return self.refuse(*refusal)
        operations.add(" ".join([operation, *(name for name in ("if-none-match", "range") if name in self.headers)]))
        if "list-type" in query:
            return self.list(key.rstrip("/"), query)
        if "/denied/" in key and ("unreadable" if self.command == "GET" else "denied") in faults:
            return self.refuse(403, "AccessDenied")
        if self.command in ("PUT", "POST"):
            while any(name in faults and f"/{name}" in key for name in ("journal", "quire.json")):
                with lock:
                    traffic["held"] += 1
                time.sleep(0.05)
            return self.write(key, query, body)
        if self.command == "DELETE":
            if "uploadId" in query:
                uploads.pop(query["uploadId"], None)
            else:
                objects.pop(key, None)
            return self.reply(204)
        return self.read(key)

    def operation(self, query: dict[str, str]) -> str:
        if "list-type" in query:
            return "list"
        if "x-amz-copy-source" in self.headers:
            return "copy"
        if "uploads" in query or "uploadId" in query:
            post = "create" if "uploads" in query else "complete"
            return {"POST": post, "PUT": "part", "DELETE": "abort"}.get(self.command, "list-parts")
        return self.command.lower()

    def encryption(self) -> str:
        """The key that the request names."""
        if f"{SSE}-customer-key" in self.headers:
            return f"sse-c {self.headers[f'{SSE}-customer-key-md5']}"
        return f"{self.headers.get(SSE, '')} {self.headers.get(f'{SSE}-aws-kms-key-id', '')}".strip()

    def check_headers(self, operation: str) -> Refusal | None:
        """Whether the headers of encryption are valid, and belong to this operation."""
        if operation in ("copy", "list-parts"):
            return 501, "NotImplemented", ""
        given = {name.lower(): value for name, value in self.headers.items() if name.lower().startswith(SSE)}
        customer = {name.removeprefix(f"{SSE}-customer-"): it for name, it in given.items() if "-customer-" in name}
        if not customer:
            allowed = not given or operation in ("put", "create")
            return None if allowed else (400, "InvalidArgument", f"{SSE} header is not supported for this operation")
        key = base64.b64decode(customer.get("key", ""))
        digest = base64.b64encode(hashlib.md5(key).digest()).decode()
        rules = {
            "is not supported for this operation": operation not in ("list", "delete", "abort"),
            "is incompatible with the encryption method specified": len(customer) == len(given),
            "must be made over a secure connection": isinstance(self.connection, ssl.SSLSocket),
            "must provide a valid encryption algorithm": customer.get("algorithm") == "AES256",
            "must provide a valid key and its MD5": len(key) == 32 and customer.get("key-md5") == digest,
        }
        broken = [rule for rule, holds in rules.items() if not holds]
        return (400, "InvalidArgument", f"A request with a customer's key {broken[0]}") if broken else None

    def check_key(self, operation: str, key: str, query: dict[str, str]) -> Refusal | None:
        """Whether the request has the key of its object or upload."""
        given, upload = self.encryption(), uploads.get(query.get("uploadId", ""))
        if given.startswith("aws:kms ") and given != f"aws:kms {KMS_KEY}":
            return 400, "KMS.NotFoundException", "Invalid keyId"
        if operation in ("get", "head") and key in objects:
            stored, lack = encrypted.get(key, ""), "The object was stored using a form of Server Side Encryption."
        elif upload and (operation == "part" or (operation == "complete" and (given or upload.has_checksum))):
            stored, lack = upload.encryption, "The multipart upload initiate requested encryption."
        else:
            return None
        if given == (stored if stored.startswith("sse-c") else ""):
            return None
        if not stored.startswith("sse-c"):
            return 400, "InvalidRequest", "The encryption parameters are not applicable to this object."
        return (403, "AccessDenied", "Access Denied") if given else (400, "InvalidRequest", lack)

    def read(self, key: str) -> None:
        found = objects.get(key)
        if found is None:
            return self.refuse(404, "NoSuchKey")
        if "sealed" in faults and "/0009/" in key:
            return self.refuse(403, "AccessDenied")
        if key in cold and self.command == "GET":
            return self.refuse(403, "InvalidObjectState")
        wanted = re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("range", ""))
        headers = {"etag": etag(key, found), "last_modified": formatdate(modified.get(key, STARTED), usegmt=True)}
        if self.headers.get("if-none-match") == headers["etag"]:
            return self.reply(304, b"", **headers)
        if not wanted:
            return self.reply(200, found, **headers)
        first, last = int(wanted[1]), min(int(wanted[2] or len(found)), len(found) - 1)
        headers["content_range"] = f"bytes {first}-{last}/{len(found)}"
        return self.reply(200 if "whole" in faults else 206, found[first : last + 1], **headers)

    def write(self, key: str, query: dict[str, str], body: bytes) -> None:
        if "uploads" in query or "partNumber" in query:
            return self.take_part(key, query, body)
        encryption = self.encryption()
        if "uploadId" in query:
            if "stall" in faults:
                return self.refuse(503, "SlowDown")
            upload = uploads.pop(query["uploadId"], None)
            if not upload:
                return self.refuse(*((400, "InvalidBlockList") if "blocks" in faults else (404, "NoSuchUpload")))
            parts, encryption = [part for _, part in sorted(upload.parts.items())], upload.encryption
            body, made_of[key] = b"".join(parts), [len(part) for part in parts]
        objection = self.store(key, body, encryption)
        if objection:
            return self.refuse(*objection)
        if happens("deaf") or ("blocks" in faults and "uploadId" in query):
            self.close_connection = True
            return None
        text = "<CompleteMultipartUploadResult><ETag>whole</ETag></CompleteMultipartUploadResult>"
        return self.reply(200, text.encode() if "uploadId" in query else b"", etag=etag(key, body))

    def store(self, key: str, body: bytes, encryption: str) -> tuple[int, str] | None:
        """Writes a file, or returns why it can't."""
        is_conditional = "if-none-match" in self.headers and not {"plain", "unconditional"} & faults.keys()
        with lock:
            if is_conditional and key in creating:
                return 409, "ConditionalRequestConflict"
            if is_conditional:
                creating.add(key)
        time.sleep(faults.get("put-latency", 0) / 1000)
        with lock:
            if is_conditional:
                creating.remove(key)
            objection = self.objection(key)
            if not objection:
                modified[key], objects[key], encrypted[key] = time.time(), body, encryption
                cold.discard(key)
            return objection

    def objection(self, key: str) -> tuple[int, str] | None:
        """Why a file can't be written."""
        condition = self.headers.get("if-none-match")
        if "lock" in faults and "x-amz-checksum-sha256" not in self.headers:
            return 400, "Content-MD5 OR x-amz-checksum- HTTP header is required with Object Lock parameters"
        if has_rate_limit.is_set() and time.time() - modified.get(key, 0) < 1:
            return 429, "SlowDown"
        if "pages" in faults and key.endswith((".ltx", ".ltx.age")):
            return 503, "SlowDown"
        if "plain" in faults and condition:
            return 501, "NotImplemented"
        if condition == "*" and key in objects and not happens("unconditional"):
            return 412, "PreconditionFailed"
        return None

    def take_part(self, key: str, query: dict[str, str], body: bytes) -> None:
        if "uploads" in query:
            with lock:
                if "stall" in faults and uploads:
                    return self.refuse(503, "SlowDown")
                number = str(next(numbers))
                uploads[number] = Upload(key, self.encryption(), "x-amz-checksum-algorithm" in self.headers)
            text = f"<InitiateMultipartUploadResult><UploadId>{number}</UploadId></InitiateMultipartUploadResult>"
            return self.reply(200, text.encode())
        if query["partNumber"] == "2" and happens("forget"):
            uploads.pop(query["uploadId"], None)
        upload = uploads.get(query["uploadId"])
        if not upload:
            return self.refuse(404, "NoSuchUpload")
        upload.parts[int(query["partNumber"])] = body
        return self.reply(200, etag='"part"')

    def list(self, bucket: str, query: dict[str, str]) -> None:
        prefix, delimiter = query.get("prefix", ""), query.get("delimiter")
        after = query.get("continuation-token") or query.get("start-after") or ""
        names: list[str] = []
        folders: list[str] = []
        start = f"{bucket}/{prefix}"
        for rest in sorted(key.removeprefix(start) for key in list(objects) if key.startswith(start)):
            key = prefix + rest
            name = prefix + rest.partition("/")[0] + "/" if delimiter and "/" in rest else key
            if name > after and name not in folders:
                (folders if name != key else names).append(name)
        page = sorted(names + folders)[:PAGE]
        is_cut = len(names) + len(folders) > PAGE
        parts = [f"<IsTruncated>{str(is_cut).lower()}</IsTruncated>"]
        parts += [f"<NextContinuationToken>{escape(page[-1])}</NextContinuationToken>"] if is_cut else []
        for name in page:
            if name in folders:
                parts.append(f"<CommonPrefixes><Prefix>{escape(name)}</Prefix></CommonPrefixes>")
                continue
            size = len(objects.get(f"{bucket}/{name}", b""))
            written = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(modified.get(f"{bucket}/{name}", STARTED)))
            parts.append(
                f"<Contents><Key>{escape(name)}</Key><Size>{size}</Size><ETag>{quote(name)}</ETag>"
                f"<LastModified>{written}.000Z</LastModified></Contents>"
            )
        self.reply(200, f"<ListBucketResult>{''.join(parts)}</ListBucketResult>".encode())


if __name__ == "__main__":
    faults.update(json.loads(sys.argv[4]))
    host, _, port = sys.argv[1].rpartition(":")
    # Clients open more connections at once than the default of 5.
    ThreadingHTTPServer.request_queue_size = 128
    server = ThreadingHTTPServer((host, int(port)), Handler)
    print("ready", flush=True)
    server.serve_forever()
