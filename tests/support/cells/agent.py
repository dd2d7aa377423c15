"""An agent with real keys and a real socket, on a simulated cluster."""

import asyncio

from msgspec.structs import replace

from lucos.agent.api_server import Api
from lucos.cluster import pki
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent, config_of, create_keys, with_files
from support.asking import Client
from support.simulated_agent import SteppedRuntime


class _Runtime(SteppedRuntime):
    async def ask(self, to, question, timeout_s):
        await asyncio.sleep(0)
        return await super().ask(to, question, timeout_s)


class CellAgent(SimulatedAgent):
    """The agent of `h1`. No controller runs by itself: `site_controllers` has them by name."""

    runtime_class = _Runtime

    def __init__(self, folder, site, address, hosts):
        cluster = SimulatedCluster.small(1, hosts)
        cluster.settle()
        security = create_keys(folder, "h1", address)
        pki.create_keyring(folder / "keyring")
        config = with_files(config_of(cluster, "h1"), folder, security, listen=address, site=site)
        super().__init__(cluster, "h1", config=config)
        self.runtime.client, self.socket = Client(cluster), folder / "agent.sock"
        self.site_controllers = {
            controller.name: controller
            for controller in self.cluster_controllers(lambda: False)
            if ".sites." in type(controller).__module__
            or controller.name in ("site-directory", "site-gateway", "metering")
        }
        self.api = Api(self, self.socket)

    def members(self):
        me = self.config.agent
        return [replace(member, address=me.listen, site=me.site) for member in super().members()]
