//! The Python module in `deploy/python`. Its tests are in `cluster-tests/python/helper`, and start their own cluster.

use cluster_tests::binary::packmaster;
use cluster_tests::permit;
use cluster_tests::ports::Ports;
use cluster_tests::python;
use cluster_tests::wait::LONG_LIMIT;

#[test]
fn installed_wheel_passes_its_tests() {
    permit::take();
    let binary = packmaster().display().to_string();
    let ports = Ports::reserve();
    python::run_within(
        "helper/run.py",
        &[&binary, "--first-port", &ports.port(0).to_string()],
        LONG_LIMIT,
    );
}
