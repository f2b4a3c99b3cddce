"""The part of a Schema Registry's HTTP API that writers of Avro use, in a thread. It accepts every schema."""

import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        versions = self.server.versions
        match self.path.partition("?")[0].split("/")[1:]:
            case ["schemas", "ids", number]:
                self._answer(next((each for each in versions if each["id"] == int(number)), None))
            case ["subjects", subject, "versions"]:
                self._answer([each["version"] for each in self.server.of(subject)])
            case ["subjects", subject, "versions", version]:
                found = self.server.of(subject)
                self._answer(found and found[-1 if version == "latest" else int(version) - 1])

    def do_POST(self):
        _, subject, *registers = self.path.partition("?")[0].split("/")[1:]
        schema = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["schema"]
        versions, known = self.server.versions, self.server.of(subject)
        found = next((each for each in known if each["schema"] == schema), None)
        if found is None and registers:
            found = {"subject": subject, "version": len(known) + 1, "id": len(versions) + 1, "schema": schema}
            versions.append(found)
        self._answer(found)

    def _answer(self, found):
        self.send_response(200 if found else 404)
        self.end_headers()
        self.wfile.write(json.dumps(found or {"error_code": 40401, "message": "not found"}).encode())

    def log_message(self, *_):
        pass


class SchemaServer(HTTPServer):
    """Use it in a `with` statement. `versions` lists what was registered; the first has id 1."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url, self.versions = f"http://127.0.0.1:{self.server_port}", []
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def of(self, subject):
        return [each for each in self.versions if each["subject"] == subject]

    def server_close(self):
        self.shutdown()
        super().server_close()
