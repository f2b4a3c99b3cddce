"""A proxy that lets fake-gcs-server take writes in Google's XML API, which obstore uses.

The emulator reads, lists and deletes in that API, but writes only in the JSON API. The proxy translates each write, and
joins the parts of a multipart upload. The emulator evaluates the conditions.
"""

import re
import uuid
from contextlib import closing
from http.client import HTTPConnection
from urllib.parse import parse_qsl, quote, unquote, urlencode, urlsplit

from tests.support.objects.loopback import Handler

_PASSED = ("Content-Length", "Content-Range", "Etag", "Last-Modified", "X-Goog-Generation")


class XmlUploads(Handler):
    def respond(self, body):
        url = urlsplit(self.path)
        query = dict(parse_qsl(url.query, keep_blank_values=True))
        if self.command not in ("PUT", "POST"):
            return self._forward(self.command, self.path)
        if source := self.headers["x-goog-copy-source"]:
            return self._forward("POST", f"/storage/v1/{_resource(source)}/copyTo/{_resource(url.path)}", b"{}")
        if "uploads" in query:
            return 200, {}, f"<Result><UploadId>{uuid.uuid4().hex}</UploadId></Result>".encode()
        if "partNumber" in query:
            self.server.parts[query["uploadId"], int(query["partNumber"])] = body
            return 200, {"ETag": query["partNumber"]}, b""
        if "uploadId" in query:
            numbers = re.findall(rb"<PartNumber>(\d+)", body)
            body = b"".join(self.server.parts.pop((query["uploadId"], int(number))) for number in numbers)
        return self._upload(*_bucket_and_name(url.path), body)

    def _upload(self, bucket, name, body):
        query = {"uploadType": "media", "name": name}
        if generation := self.headers["x-goog-if-generation-match"]:
            query["ifGenerationMatch"] = generation
        status, _, reply = self._forward("POST", f"/upload/storage/v1/b/{bucket}/o?{urlencode(query)}", body)
        return status, {"ETag": "unused"}, b"<Result><ETag>unused</ETag></Result>" if status == 200 else reply

    def _forward(self, method, path, body=None):
        with closing(HTTPConnection(self.server.emulator, timeout=60)) as connection:
            connection.request(method, path, body, {"Range": self.headers["Range"]} if "Range" in self.headers else {})
            reply = connection.getresponse()
            return reply.status, {name: reply.headers[name] for name in _PASSED if name in reply.headers}, reply.read()


def _bucket_and_name(path):
    return unquote(path).lstrip("/").split("/", 1)


def _resource(path):
    bucket, name = _bucket_and_name(path)
    return f"b/{bucket}/o/{quote(name, safe='')}"
