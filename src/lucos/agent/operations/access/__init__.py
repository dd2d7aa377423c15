"""Operations of the HTTPS API: its settings, users and tokens, the audit trail, and events that resume."""

from lucos.agent.operations.access import access as access
from lucos.agent.operations.access import events as events
from lucos.agent.operations.access import groups as groups
from lucos.agent.operations.access import oidc as oidc
from lucos.agent.operations.access import other_sites as other_sites
from lucos.agent.operations.access import settings as settings
from lucos.agent.operations.access import site_login as site_login
