# Settings that the Debian package applies on top of forebay.yaml.
http:
  admin_socket: /run/forebay/admin.sock   # opened by forebay-admin.socket, for root and the group forebay
