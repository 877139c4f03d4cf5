output "members" {
  description = "For each member: its control-plane.toml, a script that sets it up when run as root, and cloud-init user data that runs the script."
  value = { for name, config in local.member_configs : name => {
    config     = config
    script     = local.scripts.members[name]
    cloud_init = local.cloud_init.members[name]
  } }
}

output "node_groups" {
  description = "The same for each group of nodes. The script adds the machine's name and address to the configuration."
  value = { for name, config in local.node_configs : name => {
    config     = config
    script     = local.scripts.nodes[name]
    cloud_init = local.cloud_init.nodes[name]
  } }
}

output "endpoint" {
  description = "The members' addresses, for the provider's `endpoint`."
  value       = join(",", values(local.endpoints))
}

output "control_port" {
  description = "The TCP port at which members, nodes and clients reach members."
  value       = local.control_port
}

output "link_port" {
  description = "The UDP and TCP port at which clients and nodes reach nodes."
  value       = local.link_port
}
