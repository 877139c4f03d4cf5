"""Agent frameworks, unmodified, on the E2B API."""
import functools
import textwrap
import unittest
from xml.etree import ElementTree

import harness
from e2b_images import AGENTS, CURRENT, cluster, with_interpreter
from harness import HERE, PYTHON, long_only, run, wait_for
from model_api import DONE
from network import network

NO_TRACING = {"LANGSMITH_TRACING": "false", "OPENAI_AGENTS_DISABLE_TRACING": "1", "HF_HUB_OFFLINE": "1"}
LANGCHAIN = """
import pytest
from e2b import Sandbox
from langchain_e2b import E2BSandbox
from langchain_tests.integration_tests import SandboxIntegrationTests

class TestTowline(SandboxIntegrationTests):
    @pytest.fixture(scope="class")
    def sandbox(self):
        with Sandbox.create(timeout=900) as sandbox:
            yield E2BSandbox(sandbox=sandbox)
"""


@functools.cache
def model():
    """Starts the mock of the model APIs, and returns the variables that select it."""
    network().serve("models", PYTHON, "-B", HERE / "model_api.py", harness.root)
    wait_for("the mock", lambda: network().events("models-ready"))
    return {"OPENAI_BASE_URL": "https://api.model.example/v1", "OPENAI_API_KEY": network().token}


@long_only
class Frameworks(unittest.TestCase):
    def test_langchains_sandbox_suite_passes(self):
        api, folder = cluster(), harness.root / "langchain"
        folder.mkdir()
        (folder / "test_towline.py").write_text(LANGCHAIN)
        run(CURRENT, "-m", "pytest", "-q", "--tb=short", "--asyncio-mode=auto", "--junitxml=report.xml",
            cwd=folder, env=api.variables() | NO_TRACING)
        counts = ElementTree.parse(folder / "report.xml").find("testsuite").attrib
        self.assertEqual([counts[it] for it in ["tests", "failures", "errors", "skipped"]], ["86", "0", "0", "0"])

    def test_an_agent_of_the_openai_agents_sdk_completes_a_task(self):
        api = cluster()
        env = api.variables() | model() | NO_TRACING
        (network().folder / "command").write_text("python3 -c 'print(sum(map(int, open(\"numbers\"))))' | tee total")
        said = api.python("""
            import asyncio, pathlib
            from agents import RunConfig, Runner
            from agents.extensions.sandbox import E2BSandboxClient, E2BSandboxClientOptions
            from agents.sandbox import Manifest, SandboxAgent, SandboxRunConfig
            from agents.sandbox.capabilities import Shell
            from agents.sandbox.entries import File

            async def main():
                client = E2BSandboxClient()
                manifest = Manifest(entries={"numbers": File(content=b"1200\\n34\\n")})
                session = await client.create(manifest=manifest, options=E2BSandboxClientOptions(sandbox_type="e2b"))
                agent = SandboxAgent(name="Adder", capabilities=[Shell()])
                async with session:
                    config = RunConfig(sandbox=SandboxRunConfig(session=session))
                    result = Runner.run_streamed(agent, "Add the numbers.", run_config=config)
                    async for _ in result.stream_events():
                        pass
                    print(result.final_output)
                    print((await session.read(pathlib.Path("total"))).read().decode())
                await client.delete(session)

            asyncio.run(main())
        """, env, AGENTS)
        self.assertEqual(said.out.splitlines(), [DONE, "1234"])
        self.assertIn("1234", network().events("model")[-1]["body"])
        self.assertEqual(api.rest("GET", "/v2/sandboxes", env=env), (200, []))

    def test_a_code_agent_of_smolagents_completes_a_task(self):
        api = with_interpreter()
        steps = ["import getpass\nuser = getpass.getuser()\nprint(6 * 7)", "final_answer(user)"]
        script = textwrap.dedent("""
            from smolagents import ChatMessage, CodeAgent, Model

            class Scripted(Model):
                def generate(self, messages, **_):
                    return ChatMessage(role="assistant", content=f"<code>{STEPS.pop(0)}</code>")

            with CodeAgent([], Scripted(), executor_type="e2b", max_steps=2, verbosity_level=-1) as agent:
                print(agent.run("Who are you?"))
                assert "42" in agent.memory.steps[1].observations
        """)
        self.assertEqual(api.python(f"STEPS = {steps!r}\n{script}", api.variables() | NO_TRACING, CURRENT).out, "user")
