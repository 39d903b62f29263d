"""A reverse proxy that counts its requests, and can answer some of them itself."""

import contextlib
import copy
import http.client
import http.server
import threading


class Proxy(http.server.ThreadingHTTPServer):
    """Forwards to `site`, unless `status_for(method, path)` returns the status of an empty response."""

    def __init__(self, site):
        super().__init__(("127.0.0.1", 0), Handler)
        self.upstream = (site.host, site.s3_port)
        self.requests = []
        self.status_for = lambda method, path: None
        # The site with its credentials, as seen through the proxy.
        self.site = copy.copy(site)
        self.site.host, self.site.s3_port = self.server_address
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def forward(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        self.server.requests.append((self.command, self.path))
        status = self.server.status_for(self.command, self.path)
        headers = [("content-length", "0"), ("etag", '"of-a-static-page"')]
        content = b""
        if status is None:
            with contextlib.closing(http.client.HTTPConnection(*self.server.upstream)) as connection:
                # As nginx does.
                del self.headers["expect"]
                connection.request(self.command, self.path, body, dict(self.headers))
                response = connection.getresponse()
                status, content = response.status, response.read()
            headers = [header for header in response.getheaders() if header[0].lower() != "transfer-encoding"]
            if response.getheader("content-length") is None:
                headers.append(("content-length", str(len(content))))
        self.send_response_only(status)
        for name, value in headers:
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = forward

    def log_message(self, *_):
        pass
