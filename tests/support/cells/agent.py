"""An agent with real keys and a real socket, on a simulated cluster."""

import asyncio

from msgspec.structs import replace

from lucos.agent.api_server import Api
from lucos.agent.controller_list import cluster_controllers
from lucos.backups.control.runner import BackupRunner
from lucos.cluster import pki
from lucos.common.errors import Unreachable
from lucos.control.config import Security
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent
from support.asking import Client


class CellAgent(SimulatedAgent):
    """The agent of `h1`. No controller runs by itself: `site_controllers` has them by name."""

    def __init__(self, folder, site, address, hosts):
        cluster = SimulatedCluster.small(1, hosts)
        cluster.settle()
        super().__init__(cluster, "h1")
        self._client, self.socket = Client(cluster), folder / "agent.sock"
        files = pki.create_authority(folder)[0], *pki.issue_certificate(folder, "h1", [address])
        security = Security(*map(str, files), str(pki.create_keyring(folder / "keyring")))
        me = replace(self.config.agent, listen=address, site=site, state_dir=str(folder))
        self.config = replace(self.config, agent=replace(me, socket=str(self.socket)), security=security)
        self.site_controllers = {
            controller.name: controller
            for controller in cluster_controllers(self, BackupRunner(self), lambda: False)
            if ".sites." in type(controller).__module__ or controller.name in ("site-gateway", "metering")
        }
        self.api = Api(self, self.socket)

    def members(self):
        me = self.config.agent
        return [replace(member, address=me.listen, site=me.site) for member in super().members()]

    async def ask(self, to, question, timeout_s):
        await asyncio.sleep(0)
        try:
            return self._client.ask(self.node, to, question, timeout_s)
        except AssertionError as error:
            raise Unreachable(str(error)) from None
