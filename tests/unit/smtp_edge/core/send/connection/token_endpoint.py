"""An OAuth token endpoint on loopback, and a clock with which tests let its tokens expire."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

from aiohttp import web
from msgspec import structs

from smtp_edge.config.settings import OAuthSettings

SECRET = "very-secret"


@dataclass
class Endpoint:
    """Gives tokens `t1`, `t2` and so on."""

    settings: OAuthSettings
    forms: list[dict[str, str]] = field(default_factory=list)
    answer: dict[str, object] = field(default_factory=lambda: {"expires_in": 3600})
    status: int = 200
    headers: dict[str, str] = field(default_factory=dict)

    async def handle(self, request: web.Request) -> web.Response:
        self.forms.append({key: str(value) for key, value in (await request.post()).items()})
        token = {"access_token": f"t{len(self.forms)}"} if self.status == 200 else {}
        return web.json_response(token | self.answer, status=self.status, headers=self.headers)


@asynccontextmanager
async def open_endpoint(folder: Path) -> AsyncIterator[Endpoint]:
    (folder / "secret").write_text(f"{SECRET}\n")
    made = Endpoint(OAuthSettings(name="m365", client_id="relay", client_secret_file=folder / "secret", scope="mail"))
    application = web.Application()
    application.router.add_post("/token", made.handle)
    runner = web.AppRunner(application)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    port = runner.addresses[0][1]
    made.settings = structs.replace(made.settings, token_url=f"http://127.0.0.1:{port}/token")
    try:
        yield made
    finally:
        await runner.cleanup()


class Clock:
    """Monotonic seconds that a test moves."""

    now = 1000.0

    def __call__(self) -> float:
        return self.now
