"""Commands on placement rules, which need no hosts."""
