"""The real power switches: Redfish, IPMI and Wake-on-LAN."""
