//! Finds the user of this host who has opened a TCP connection to this process, in the kernel's tables of sockets.

use std::net::{IpAddr, SocketAddr};

use crate::procfs;

/// How often each table is read. The kernel may skip a row of a table that changes while it is read.
const TABLE_READ_ATTEMPTS: usize = 3;

/// The uid of the socket at `client` that is connected to `server`. None if no process has that socket. Blocking.
pub(super) fn uid_of_tcp_client(client: SocketAddr, server: SocketAddr) -> Option<u32> {
    let mut tables = (0..TABLE_READ_ATTEMPTS).flat_map(|_| procfs::tcp_socket_tables());
    tables.find_map(|table| find_uid_in_table(&table, client, server))
}

fn find_uid_in_table(table: &str, client: SocketAddr, server: SocketAddr) -> Option<u32> {
    let is = |column: &str, wanted: SocketAddr| {
        parse_proc_net_address(column) == Some((wanted.ip().to_canonical(), wanted.port()))
    };
    table.lines().find_map(|row| {
        let columns = Vec::from_iter(row.split_whitespace());
        let [_, local, remote, _, _, _, _, uid, _, inode, ..] = columns[..] else { return None };
        // A socket that its process has closed has no inode, and is listed as root's.
        (is(local, client) && is(remote, server) && inode != "0").then(|| uid.parse().ok())?
    })
}

/// Parses an address, which the kernel prints as hexadecimal words of 32 bits in native byte order.
fn parse_proc_net_address(column: &str) -> Option<(IpAddr, u16)> {
    let (words, port) = column.split_once(':')?;
    let mut bytes = Vec::new();
    for at in (0..words.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(words.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(&bytes[..]) {
        Ok(v4) => IpAddr::from(v4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
    };
    Some((ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_connection_belongs_to_its_user_until_it_is_closed() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let mapped = format!("[::ffff:127.0.0.1]:{}", server.port());
        // The machine may lack IPv6.
        for stream in
            [TcpStream::connect(server).unwrap()].into_iter().chain(TcpStream::connect(mapped))
        {
            let (_accepted, client) = listener.accept().unwrap();
            assert_eq!(
                uid_of_tcp_client(client, server),
                Some(rustix::process::geteuid().as_raw())
            );
            drop(stream);
        }
    }

    #[test]
    fn a_closed_socket_is_not_taken_for_one_of_root() {
        let ip = format!("{:08X}", u32::from_ne_bytes([127, 0, 0, 1]));
        let row = |uid: u32, inode: u32| {
            format!(
                "0: {ip}:9C40 {ip}:0F84 05 00000000:00000000 00:00000000 00000000 {uid} 0 {inode} 1"
            )
        };
        let [client, server] =
            ["127.0.0.1:40000", "127.0.0.1:3972"].map(|text| text.parse().unwrap());
        assert_eq!(find_uid_in_table(&row(1000, 77), client, server), Some(1000));
        assert_eq!(find_uid_in_table(&row(1000, 77), server, client), None);
        assert_eq!(find_uid_in_table(&row(0, 0), client, server), None);
    }
}
