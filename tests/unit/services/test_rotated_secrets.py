"""Services restart themselves when a certificate or password changes that clients only read at the start."""

import signal
import subprocess
import sys
from pathlib import Path

SERVICE = """
import asyncio
import sys
from pathlib import Path

from fluvial.services import lifecycle
from fluvial.settings import KafkaSettings, Settings

lifecycle.ROTATION_SECONDS = 0.05
settings = Settings(kafka=KafkaSettings(sasl_password_file=Path(sys.argv[1])))


async def service():
    with lifecycle.stop_on_signal() as stop:
        print(settings.kafka.secret("sasl_password"), flush=True)
        await stop.wait()
    if sys.argv[2:] == ["slowly"]:
        print("stopping", flush=True)
        await asyncio.to_thread(sys.stdin.readline)
    print("stopped", flush=True)


lifecycle.run_service(settings, service())
"""


def test_service_restarts_after_a_rotation_and_stops_on_sigterm(tmp_path: Path) -> None:
    program, password = tmp_path / "service.py", tmp_path / "password"
    program.write_text(SERVICE)
    password.write_text("old")
    with subprocess.Popen([sys.executable, program, password], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            assert process.stdout.readline() == "old\n"
            password.write_text("new")
            assert [process.stdout.readline() for _ in range(2)] == ["stopped\n", "new\n"]
            process.send_signal(signal.SIGTERM)
            assert process.stdout.read() == "stopped\n"
            assert process.wait(30) == 0
        finally:
            process.kill()


def test_sigterm_during_a_restart_lets_the_service_finish_and_exit(tmp_path: Path) -> None:
    program, password = tmp_path / "service.py", tmp_path / "password"
    program.write_text(SERVICE)
    password.write_text("old")
    command = [sys.executable, program, password, "slowly"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "old\n"
            password.write_text("new")
            assert process.stdout.readline() == "stopping\n"
            process.send_signal(signal.SIGTERM)
            assert process.communicate("continue\n", timeout=60)[0] == "stopped\n"
            assert process.returncode == 0
        finally:
            process.kill()
