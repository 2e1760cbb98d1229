cmake_minimum_required(VERSION 4.4)
project(kv CXX)

find_package(Synod 0.1 REQUIRED)
find_package(PkgConfig REQUIRED)
pkg_check_modules(rocksdb REQUIRED IMPORTED_TARGET rocksdb)

add_executable(kv kv.cpp)
target_compile_features(kv PRIVATE cxx_std_23)
target_link_libraries(kv PRIVATE Synod::synod PkgConfig::rocksdb)
