//! The MCP server and the MCP gateway.
