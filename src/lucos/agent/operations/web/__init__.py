"""Operations of the HTTPS API: its settings, users and tokens, the audit trail, and events that resume."""

from lucos.agent.operations.web import access as access
from lucos.agent.operations.web import events as events
from lucos.agent.operations.web import oidc as oidc
from lucos.agent.operations.web import settings as settings
