"""Operations of the HTTPS API: its settings, users and tokens, the audit trail, and events that resume."""

from lucos.access.operations import access as access
from lucos.access.operations import events as events
from lucos.access.operations import groups as groups
from lucos.access.operations import oidc as oidc
from lucos.access.operations import other_sites as other_sites
from lucos.access.operations import settings as settings
from lucos.access.operations import site_login as site_login
